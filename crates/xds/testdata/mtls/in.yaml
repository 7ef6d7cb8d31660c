type: Mesh
name: default
mtls: {enabledBackend: ca-1, backends: [{name: ca-1, type: builtin}]}
---
type: TrafficPermission
name: allow-all
mesh: default
sources: [{match: {kuma.io/service: "*"}}]
destinations: [{match: {kuma.io/service: "*"}}]
---
type: Dataplane
name: web-1
mesh: default
networking:
  address: 10.0.0.1
  inbound:
  - port: 8080
    servicePort: 8081
    tags: {kuma.io/service: web, kuma.io/protocol: http}
  outbound:
  - port: 9001
    tags: {kuma.io/service: api}
  - port: 9002
    tags: {kuma.io/service: db}
---
type: Dataplane
name: api-1
mesh: default
networking:
  address: 10.0.0.2
  inbound:
  - port: 8080
    servicePort: 8081
    tags: {kuma.io/service: api, kuma.io/protocol: http}
---
type: Dataplane
name: db-1
mesh: default
networking:
  address: 10.0.0.3
  inbound:
  - port: 5432
    servicePort: 5433
    tags: {kuma.io/service: db, kuma.io/protocol: tcp}
