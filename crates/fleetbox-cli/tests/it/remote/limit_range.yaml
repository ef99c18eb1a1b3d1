apiVersion: v1
kind: LimitRange
metadata: {name: limits}
spec:
  limits:
    - type: Container
      default: {ephemeral-storage: 1Mi}
      maxLimitRequestRatio: {cpu: 4}
