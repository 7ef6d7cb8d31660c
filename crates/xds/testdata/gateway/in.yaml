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
name: edge-1
mesh: default
networking:
  address: 10.0.0.1
  gateway: {type: DELEGATED, tags: {kuma.io/service: edge}}
  outbound:
  - port: 9001
    tags: {kuma.io/service: api}
---
type: TrafficRoute
name: edge-only
mesh: default
sources: [{match: {kuma.io/service: edge}}]
destinations: [{match: {kuma.io/service: "*"}}]
conf: {destination: {kuma.io/service: "*", version: v1}}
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
