# The state before an attack. The namespace evil runs the service h2, and zone north runs far.
type: Mesh
name: default
meshServices: {mode: Everywhere}
mtls: {enabledBackend: ca, backends: [{name: ca, type: builtin}]}
---
type: Mesh
name: other
mtls: {enabledBackend: ca, backends: [{name: ca, type: builtin}]}
---
type: Zone
name: east
---
type: Zone
name: north
meshes: [default]
---
type: Dataplane
name: web
labels: {k8s.kuma.io/namespace: shop}
networking:
  address: 10.0.0.1
  inbound: [{port: 80, servicePort: 8080, tags: {kuma.io/service: api, kuma.io/protocol: http, version: v1}}]
  outbound:
  - {port: 9000, tags: {kuma.io/service: api}}
  - {port: 9001, tags: {kuma.io/service: db}}
  - {port: 9002, tags: {kuma.io/service: h2}}
  - {port: 9003, tags: {kuma.io/service: far}}
  - {port: 9004, tags: {kuma.io/service: partner}}
---
type: Dataplane
name: db
labels: {k8s.kuma.io/namespace: shop}
networking:
  address: 10.0.0.2
  inbound: [{name: tcp, port: 80, servicePort: 8080, tags: {kuma.io/service: db, version: v1}}]
---
type: Dataplane
name: h2
labels: {k8s.kuma.io/namespace: evil}
networking:
  address: 10.0.0.3
  inbound: [{port: 80, servicePort: 8080, tags: {kuma.io/service: h2, kuma.io/protocol: http2, version: v1}}]
---
type: Dataplane
mesh: other
name: api
networking:
  address: 10.0.0.4
  inbound: [{port: 80, servicePort: 8080, tags: {kuma.io/service: api, kuma.io/protocol: http}}]
  outbound:
  - {port: 9000, tags: {kuma.io/service: api}}
  - {port: 9001, tags: {kuma.io/service: far}}
---
type: ZoneIngress
name: ingress
networking: {address: 10.1.0.1, port: 10001, advertisedAddress: 10.1.0.1, advertisedPort: 10001}
availableServices:
- {mesh: default, instances: 1, tags: {kuma.io/service: far, kuma.io/protocol: http, k8s.kuma.io/namespace: evil}}
---
# If any policy limits or faults callers by their tags, all clients of the mesh send those in a header.
type: MeshFaultInjection
name: by-caller
spec:
  targetRef: {kind: MeshService, name: absent}
  from:
  - targetRef: {kind: MeshService, name: absent}
    default: {http: [{abort: {httpStatus: 500, percentage: 1}}]}
