# Retries for GET requests from billing to backend. Prefer MeshRetry in a new mesh.
type: Retry
mesh: default
name: billing-to-backend
sources:
- match: {kuma.io/service: billing}
destinations:
- match: {kuma.io/service: backend}
conf:
  http:
    numRetries: 3
    perTryTimeout: 2s
    backOff: {baseInterval: 25ms, maxInterval: 250ms}
    retriableStatusCodes: [500, 503]
    retriableMethods: [GET]
