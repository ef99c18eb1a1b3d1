# An example: a namespace with a quota, in which the group `testers` has the Role.
apiVersion: v1
kind: Namespace
metadata:
  name: tests
  labels:
    pod-security.kubernetes.io/enforce: restricted
---
apiVersion: v1
kind: ResourceQuota
metadata:
  name: fleetbox
  namespace: tests
spec:
  hard:
    limits.memory: 256Gi
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: fleetbox
  namespace: tests
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: fleetbox}
subjects:
  - {apiGroup: rbac.authorization.k8s.io, kind: Group, name: testers}
