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
type: Dataplane
name: web-1
mesh: default
networking:
  address: web.example
  inbound:
  - port: 8080
    tags: {kuma.io/service: web}
  - port: 8081
    address: 10.0.0.1
    tags: {kuma.io/service: web, kuma.io/protocol: http}
  - port: 8081
    address: 10.0.0.1
    servicePort: 9090
    tags: {kuma.io/service: web-admin}
  - port: 8082
    address: 10.0.0.1
    servicePort: 8081
    tags: {kuma.io/service: web}
  - port: 8083
    address: "fd00::1"
    servicePort: 8081
    serviceAddress: "::1"
    tags: {kuma.io/service: web, kuma.io/protocol: http}
  - port: 8084
    address: 127.0.0.1
    tags: {kuma.io/service: web}
  outbound:
  - port: 8081
    address: 10.0.0.1
    tags: {kuma.io/service: api}
  - port: 9001
    tags: {kuma.io/service: nobody}
  - port: 9002
    tags: {version: v1}
  - port: 9003
    address: localhost
    tags: {kuma.io/service: api}
---
type: Dataplane
name: torn
mesh: default
networking: []
---
type: Dataplane
name: meshless
mesh: nowhere
networking: {address: 10.0.0.9, inbound: [{port: 80, servicePort: 81, tags: {kuma.io/service: x}}]}
