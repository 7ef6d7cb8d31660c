# A canary release: version v2 of backend receives 10% of the traffic.
type: TrafficRoute
mesh: default
name: backend-canary
sources:
- match: {kuma.io/service: '*'}
destinations:
- match: {kuma.io/service: backend}
conf:
  split: # Weights are relative. Destinations match the inbound tags of Dataplanes.
  - weight: 90
    destination: {kuma.io/service: backend, version: v1}
  - weight: 10
    destination: {kuma.io/service: backend, version: v2}
