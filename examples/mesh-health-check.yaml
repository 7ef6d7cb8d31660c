# Check the health of backend from each client.
type: MeshHealthCheck
mesh: default
name: backend
spec:
  to:
  - targetRef: {kind: MeshService, name: backend}
    default:
      interval: 10s
      timeout: 2s
      http: {path: /health}
