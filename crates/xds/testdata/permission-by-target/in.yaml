type: Mesh
name: default
mtls: {enabledBackend: ca-1, backends: [{name: ca-1, type: builtin}]}
---
type: MeshTrafficPermission
name: by-service
mesh: default
spec:
  targetRef: {kind: MeshService, name: api}
  from:
  - targetRef: {kind: Mesh}
    default: {action: Deny}
  - targetRef: {kind: MeshService, name: web}
    default: {action: Allow}
  - targetRef: {kind: MeshServiceSubset, name: web, tags: {version: v2}}
    default: {action: Deny}
---
type: MeshTrafficPermission
name: by-identity
mesh: default
spec:
  targetRef: {kind: Dataplane, labels: {team: data}}
  rules:
  - default:
      deny: [{spiffeID: {type: Exact, value: spiffe://default/legacy}}]
      allow: [{spiffeID: {type: Prefix, value: spiffe://default/jobs}}]
      allowWithShadowDeny: [{spiffeID: {type: Exact, value: spiffe://default/web}}]
---
type: TrafficPermission
name: admins
mesh: default
sources: [{match: {kuma.io/service: admin}}]
destinations: [{match: {kuma.io/service: '*'}}]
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
labels: {team: data}
networking:
  address: 10.0.0.3
  inbound:
  - port: 5432
    servicePort: 5433
    tags: {kuma.io/service: db, kuma.io/protocol: tcp}
