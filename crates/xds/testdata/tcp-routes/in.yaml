type: Mesh
name: default
mtls: {enabledBackend: ca, backends: [{name: ca, type: builtin}]}
---
type: MeshTCPRoute
name: db
mesh: default
spec:
  to:
  - targetRef: {kind: MeshService, name: db}
    rules:
    - default:
        backendRefs:
        - {kind: MeshService, name: db, weight: 9}
        - {kind: MeshServiceSubset, name: db, tags: {version: v2}}
---
type: Dataplane
name: web-1
mesh: default
networking:
  address: 10.0.0.1
  inbound: [{port: 8080, servicePort: 8081, tags: {kuma.io/service: web}}]
  outbound:
  - {port: 9001, tags: {kuma.io/service: db}}
---
type: ZoneIngress
name: west-1
zone: west
networking: {address: 10.9.0.1, port: 10001, advertisedAddress: 192.168.1.1, advertisedPort: 10001}
availableServices:
- {mesh: default, instances: 1, tags: {kuma.io/service: db, kuma.io/protocol: tcp, version: v2}}
