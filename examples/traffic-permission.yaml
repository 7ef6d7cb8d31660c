# Every service may call backend. Prefer MeshTrafficPermission in a new mesh.
type: TrafficPermission
mesh: default
name: backend
sources:
- match: {kuma.io/service: '*'}
destinations:
- match: {kuma.io/service: backend}
