# Instances in the zone west take over from the ExternalService `db`, but not from `cache`, whose callers keep to their zone.
type: Mesh
name: default
mtls: {enabledBackend: ca, backends: [{name: ca, type: builtin}]}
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
  to:
  - targetRef: {kind: MeshService, name: cache}
    default: {localityAwareness: {localZone: {affinityTags: [{key: rack}]}}}
---
type: ExternalService
mesh: default
name: db
tags: {kuma.io/service: db}
networking: {address: "192.0.2.1:5432"}
---
type: ExternalService
mesh: default
name: cache
tags: {kuma.io/service: cache}
networking: {address: "192.0.2.1:6379"}
---
type: ZoneIngress
name: west-1
zone: west
networking: {address: 10.9.0.1, port: 10001, advertisedAddress: 192.168.1.1, advertisedPort: 10001}
availableServices:
- {mesh: default, instances: 1, tags: {kuma.io/service: db, kuma.io/zone: west}}
- {mesh: default, instances: 1, tags: {kuma.io/service: cache, kuma.io/zone: west}}
---
type: Dataplane
mesh: default
name: web-1
networking:
  address: 10.0.0.1
  gateway: {tags: {kuma.io/service: web}}
  outbound:
  - {port: 9001, tags: {kuma.io/service: db}}
  - {port: 9002, tags: {kuma.io/service: cache}}
