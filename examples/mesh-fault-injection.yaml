# Delay 1% of the requests to backend.
type: MeshFaultInjection
mesh: default
name: backend
spec:
  targetRef: {kind: MeshService, name: backend}
  rules:
  - default: {http: [{delay: {value: 500ms, percentage: 1}}]}
