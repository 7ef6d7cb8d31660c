# The Dataplane of a delegated gateway, such as Kong or nginx. It has no inbound.
type: Dataplane
mesh: default
name: gateway
networking:
  address: "{{ address }}"
  gateway: {type: DELEGATED, tags: {kuma.io/service: gateway}}
  transparentProxying: {redirectPortInbound: 15006, redirectPortOutbound: 15001}
