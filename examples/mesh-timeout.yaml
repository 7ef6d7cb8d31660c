# Timeouts for calls from web to backend.
type: MeshTimeout
mesh: default
name: web-to-backend
spec:
  targetRef: {kind: MeshService, name: web}
  to:
  - targetRef: {kind: MeshService, name: backend}
    default:
      connectionTimeout: 4s
      http:
        requestTimeout: 5s # Has no effect on a TCP service.
