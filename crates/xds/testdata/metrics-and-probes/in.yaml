# Prometheus scrapes this mesh over mTLS. Covers a proxy with an advertised address, an
# outbound-only proxy, and a proxy with plaintext metrics.
type: Mesh
name: default
mtls: {enabledBackend: ca-1, backends: [{name: ca-1, type: builtin}]}
metrics:
  enabledBackend: prometheus
  backends:
  - name: prometheus
    type: prometheus
    conf: {aggregate: [{name: app, port: 8080}]}
---
type: TrafficPermission
name: prometheus
mesh: default
sources: [{match: {kuma.io/service: prometheus}}]
destinations: [{match: {kuma.io/service: dataplane-metrics}}]
---
type: Dataplane
name: api-1
mesh: default
networking:
  address: 10.0.0.1
  advertisedAddress: 192.168.0.9
  inbound: [{port: 80, servicePort: 8080, tags: {kuma.io/service: api, kuma.io/protocol: http}}]
probes:
  port: 9000
  endpoints: [{inboundPort: 8080, inboundPath: /health, path: /8080/health}]
---
type: Dataplane
name: caller
mesh: default
networking:
  address: 10.0.0.2
  outbound: [{port: 9000, tags: {kuma.io/service: api}}]
metrics:
  type: prometheus
  conf: {port: 1234, path: /stats, skipMTLS: true, envoy: {usedOnly: true, filterRegex: 'http\.'}}
