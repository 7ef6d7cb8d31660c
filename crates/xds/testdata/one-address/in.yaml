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
type: ZoneIngress
name: north-1
zone: north
networking: {address: 10.9.0.1, port: 10001, advertisedAddress: 192.168.1.1, advertisedPort: 10001}
availableServices:
- {mesh: default, instances: 2, tags: {kuma.io/service: api, kuma.io/protocol: http, kuma.io/zone: west, version: v1}}
- {mesh: default, instances: 3, tags: {kuma.io/service: api, kuma.io/protocol: http, kuma.io/zone: west, version: v2}}
- {mesh: default, instances: 1, tags: {kuma.io/service: db, kuma.io/zone: west}}
---
type: ZoneIngress
name: west-1
zone: west
networking: {address: 10.9.0.1, port: 10001, advertisedAddress: 192.168.1.1, advertisedPort: 10001}
availableServices:
- {mesh: default, instances: 2, tags: {kuma.io/service: api, kuma.io/protocol: http, kuma.io/zone: west, version: v1}}
- {mesh: default, instances: 3, tags: {kuma.io/service: api, kuma.io/protocol: http, kuma.io/zone: west, version: v2}}
- {mesh: default, instances: 1, tags: {kuma.io/service: db, kuma.io/zone: west}}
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
name: api-2
mesh: default
networking:
  address: 10.0.0.2
  inbound:
  - port: 8080
    servicePort: 8081
    tags: {kuma.io/service: api, kuma.io/protocol: http, version: v2}
