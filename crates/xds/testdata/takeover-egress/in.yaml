# A Dataplane has taken over from the ExternalService `db`, which also runs in the zone west. Its callers keep to their
# zone, so they must not get the egress, which would forward them to west.
type: Mesh
name: default
mtls: {enabledBackend: ca, backends: [{name: ca, type: builtin}]}
routing: {zoneEgress: true}
---
type: MeshTrafficPermission
mesh: default
name: all
spec: {from: [{targetRef: {kind: Mesh}, default: {action: Allow}}]}
---
type: MeshLoadBalancingStrategy
mesh: default
name: local
spec:
  targetRef: {kind: MeshService, name: db}
  to:
  - targetRef: {kind: MeshService, name: db}
    default: {localityAwareness: {localZone: {affinityTags: [{key: rack}]}}}
---
type: ExternalService
mesh: default
name: db
tags: {kuma.io/service: db}
networking: {address: "192.0.2.1:5432"}
---
type: ZoneEgress
name: edge
networking: {address: 10.1.0.2, port: 10002}
---
type: ZoneIngress
name: west-1
zone: west
networking: {address: 10.9.0.1, port: 10001, advertisedAddress: 192.168.1.1, advertisedPort: 10001}
availableServices:
- {mesh: default, instances: 1, ports: [5432], tags: {kuma.io/service: db, kuma.io/zone: west}}
---
type: Dataplane
mesh: default
name: db-1
networking:
  address: 10.0.0.1
  inbound: [{port: 5432, tags: {kuma.io/service: db}}]
  outbound: [{port: 9001, tags: {kuma.io/service: db}}]
