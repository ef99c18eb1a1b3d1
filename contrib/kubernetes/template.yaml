# An example for `?template=`: a strategic merge patch of the pod.
spec:
  tolerations:
    - {key: virtual-machines, operator: Exists}
  containers:
    - name: fleetbox
      env:
        - {name: FLEETBOX_CACHE_GIB, value: "40"}
