# web-1 binds the VIPs of its mesh's services: api and db in this zone, and far in another. `Api`
# has the same DNS name as api and takes precedence; b:d has no DNS name. Explicit outbounds are
# preserved. The api service of another mesh has the same VIP but is a separate service.
type: Mesh
name: default
mtls: {enabledBackend: ca-1, backends: [{name: ca-1, type: builtin}]}
---
type: Mesh
name: other
---
type: Vip
name: api.mesh
address: 240.1.0.1
---
type: Vip
name: db.mesh
address: 240.1.0.2
---
type: Vip
name: far.mesh
address: 255.254.0.3
---
type: Vip
name: gone.mesh
address: 240.1.0.4
---
type: Vip
name: web.mesh
address: 240.1.0.5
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
  - port: 80
    address: 240.1.0.2
    tags: {kuma.io/service: api, version: v1}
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
  - port: 8090
    servicePort: 8091
    tags: {kuma.io/service: Api, kuma.io/protocol: http}
  - port: 8100
    servicePort: 8101
    tags: {kuma.io/service: 'b:d'}
---
type: Dataplane
name: db-1
mesh: default
networking:
  address: 10.0.0.3
  inbound:
  - port: 5432
    servicePort: 5433
    tags: {kuma.io/service: db}
---
type: ZoneIngress
name: west-1
zone: west
networking: {address: 10.9.0.1, port: 10001, advertisedAddress: 10.9.0.1, advertisedPort: 10001}
availableServices:
- {mesh: default, instances: 2, tags: {kuma.io/service: far, kuma.io/protocol: http}}
---
type: Dataplane
name: other-1
mesh: other
networking:
  address: 10.0.0.4
  inbound:
  - port: 8080
    servicePort: 8081
    tags: {kuma.io/service: api}
