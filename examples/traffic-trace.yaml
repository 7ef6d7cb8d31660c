# Trace to the Mesh's tracing backend with Kuma's legacy policy.
type: TrafficTrace
mesh: default
name: all
selectors:
- match: {kuma.io/service: '*'}
