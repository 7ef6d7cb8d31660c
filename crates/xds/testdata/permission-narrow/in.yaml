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
type: TrafficPermission
name: web-to-api
mesh: default
sources: [{match: {kuma.io/service: web}}, {match: {kuma.io/service: admin, team: ops}}]
destinations: [{match: {kuma.io/service: api}}]
---
type: TrafficPermission
name: only-v2
mesh: default
sources: [{match: {version: v1, team.a: '*'}}]
destinations: [{match: {kuma.io/service: db, version: v2}}]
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
    tags: {kuma.io/service: db, kuma.io/protocol: tcp, version: v1}
---
type: Dataplane
name: db-2
mesh: default
networking:
  address: 10.0.0.4
  inbound:
  - port: 5432
    servicePort: 5433
    tags: {kuma.io/service: db, kuma.io/protocol: tcp, version: v2}
