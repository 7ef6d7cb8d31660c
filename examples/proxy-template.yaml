# Patch Envoy with Kuma's legacy policy.
type: ProxyTemplate
mesh: default
name: billing
selectors:
- match: {kuma.io/service: billing}
conf:
  imports: [default-proxy]
  modifications:
  - cluster:
      operation: patch
      match: {name: backend}
      value: "perConnectionBufferLimitBytes: 65536"
