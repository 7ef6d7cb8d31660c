# Timeouts for all calls to billing. Prefer MeshTimeout in a new mesh.
type: Timeout
mesh: default
name: billing
sources:
- match: {kuma.io/service: '*'}
destinations:
- match: {kuma.io/service: billing}
conf:
  connectTimeout: 2s
  http:
    requestTimeout: 10s
    idleTimeout: 5m
