# The Dataplane of every sidecar. `higuma dp run --dataplane-var` fills in the placeholders.
type: Dataplane
mesh: "{{ mesh }}"
name: "{{ name }}"
networking:
  address: "{{ address }}"
  inbound:
  - port: 8080
    tags: {kuma.io/service: "{{ service }}", version: "{{ version }}", kuma.io/protocol: http}
  transparentProxying: {redirectPortInbound: 15006, redirectPortOutbound: 15001}
  # Every permitted service is reachable as SERVICE.mesh. These two also have a port that works without DNS.
  outbound:
  - {address: 127.0.0.1, port: 10001, tags: {kuma.io/service: backend}}
  - {address: 127.0.0.1, port: 10002, tags: {kuma.io/service: billing}}
