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
type: TrafficRoute
name: api-split
mesh: default
sources: [{match: {kuma.io/service: web}}]
destinations: [{match: {kuma.io/service: api}}]
conf: {split: [{weight: 90, destination: {kuma.io/service: api, version: v1}}, {weight: 10, destination: {kuma.io/service: api, version: v2}}, {weight: 0, destination: {kuma.io/service: api}}]}
---
type: TrafficRoute
name: db-split
mesh: default
sources: [{match: {kuma.io/service: web}}]
destinations: [{match: {kuma.io/service: db}}]
conf: {split: [{weight: 1, destination: {kuma.io/service: db, version: v1}}, {weight: 1, destination: {kuma.io/service: db-new}}]}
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
    tags: {kuma.io/service: api, kuma.io/protocol: http, version: v1}
---
type: Dataplane
name: api-2
mesh: default
networking:
  address: 10.0.0.3
  inbound:
  - port: 8080
    servicePort: 8081
    tags: {kuma.io/service: api, kuma.io/protocol: http, version: v2}
---
type: Dataplane
name: db-1
mesh: default
networking:
  address: 10.0.0.4
  inbound:
  - port: 5432
    servicePort: 5433
    tags: {kuma.io/service: db, kuma.io/protocol: tcp, version: v1}
