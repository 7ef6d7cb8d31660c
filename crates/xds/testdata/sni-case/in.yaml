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
type: ZoneIngress
name: east-1
zone: east
networking: {address: 10.9.0.1, port: 10001, advertisedAddress: 192.168.0.1, advertisedPort: 10001}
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
    tags: {kuma.io/service: api, kuma.io/protocol: http, version: V1}
---
type: Dataplane
name: api-3
mesh: default
networking:
  address: 10.0.0.4
  inbound:
  - port: 8080
    servicePort: 8081
    tags: {kuma.io/service: API, kuma.io/protocol: http}
