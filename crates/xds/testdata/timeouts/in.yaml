type: Mesh
name: default
---
type: MeshTimeout
name: default
mesh: default
spec:
  to:
  - targetRef: {kind: Mesh}
    default: {connectionTimeout: 2s, idleTimeout: 20m, http: {requestTimeout: 15s, streamIdleTimeout: 5m}}
---
type: MeshTimeout
name: api
mesh: default
spec:
  to:
  - targetRef: {kind: MeshService, name: api}
    default: {http: {requestTimeout: 0s, maxStreamDuration: 1h, maxConnectionDuration: 5s}}
---
type: MeshTimeout
name: web-inbound
mesh: default
spec:
  targetRef: {kind: MeshSubset, tags: {kuma.io/service: web}}
  from:
  - targetRef: {kind: Mesh}
    default: {connectionTimeout: 1s, idleTimeout: 30s, http: {requestHeadersTimeout: 500ms, maxConnectionDuration: 1h}}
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
    tags: {kuma.io/service: db, kuma.io/protocol: tcp}
