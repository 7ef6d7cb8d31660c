# Patch Envoy with Kuma's legacy policy.
type: ProxyTemplate
mesh: default
name: billing
selectors:
- match: {kuma.io/service: billing}
conf:
  imports: [default-proxy]
  modifications:
  - virtualHost:
      operation: patch
      match: {name: backend}
      value: "includeAttemptCountInResponse: true" # Adds the header x-envoy-attempt-count.
