# Two mTLS meshes that allow all traffic. The workloads of mesh `partner` are in full.yml.
type: Mesh
name: default
mtls:
  enabledBackend: ca-1
  backends:
  - {name: ca-1, type: builtin}
---
type: TrafficPermission
mesh: default
name: allow-all
sources:
- match: {kuma.io/service: '*'}
destinations:
- match: {kuma.io/service: '*'}
---
type: Mesh
name: partner
mtls:
  enabledBackend: ca-1
  backends:
  - {name: ca-1, type: builtin}
---
type: TrafficPermission
mesh: partner
name: allow-all
sources:
- match: {kuma.io/service: '*'}
destinations:
- match: {kuma.io/service: '*'}
