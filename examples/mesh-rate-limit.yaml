# Limit each instance of backend to 100 requests per second.
type: MeshRateLimit
mesh: default
name: backend
spec:
  targetRef: {kind: MeshService, name: backend}
  rules:
  - default: {local: {http: {requestRate: {num: 100, interval: 1s}}}}
