# Inbounds accept both mTLS from mesh proxies and traffic without a client certificate.
type: Mesh
name: default
mtls: {enabledBackend: ca-1, backends: [{name: ca-1, type: builtin, mode: PERMISSIVE}]}
---
type: TrafficPermission
name: all
mesh: default
sources: [{match: {kuma.io/service: '*'}}]
destinations: [{match: {kuma.io/service: '*'}}]
---
type: Dataplane
name: api-1
mesh: default
networking:
  address: 10.0.0.1
  inbound:
  - {port: 80, servicePort: 8080, tags: {kuma.io/service: api, kuma.io/protocol: http}}
  - {port: 5432, servicePort: 15432, tags: {kuma.io/service: db}}
  outbound: [{port: 9000, tags: {kuma.io/service: db}}]
