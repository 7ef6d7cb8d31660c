# api runs locally, in west (offline) and in north (draining). db runs only in west and north, and
# log only in north.
type: Mesh
name: default
mtls: {enabledBackend: ca-1, backends: [{name: ca-1, type: builtin}]}
---
type: ZoneStatus
name: west
offline: true
---
type: ZoneStatus
name: north
draining: true
---
type: ZoneStatus
name: east
offline: true
draining: true
---
type: ZoneIngress
name: west-1
zone: west
networking: {address: 10.9.0.1, port: 10001, advertisedAddress: 192.168.1.1, advertisedPort: 10001}
availableServices:
- {mesh: default, instances: 2, tags: {kuma.io/service: api, kuma.io/zone: west}}
- {mesh: default, instances: 1, tags: {kuma.io/service: db, kuma.io/zone: west}}
---
type: ZoneIngress
name: north-1
zone: north
networking: {address: 10.9.0.1, port: 10001, advertisedAddress: 192.168.2.1, advertisedPort: 10001}
availableServices:
- {mesh: default, instances: 4, tags: {kuma.io/service: api, kuma.io/zone: north}}
- {mesh: default, instances: 1, tags: {kuma.io/service: db, kuma.io/zone: north}}
- {mesh: default, instances: 1, tags: {kuma.io/service: log, kuma.io/zone: north}}
---
type: Dataplane
name: web-1
mesh: default
networking:
  address: 10.0.0.1
  inbound:
  - port: 8080
    tags: {kuma.io/service: web}
  outbound:
  - port: 9001
    tags: {kuma.io/service: api}
  - port: 9002
    tags: {kuma.io/service: db}
  - port: 9003
    tags: {kuma.io/service: log}
---
type: Dataplane
name: api-1
mesh: default
networking:
  address: 10.0.0.2
  inbound:
  - port: 8080
    tags: {kuma.io/service: api}
