# Without a servicePort, the application listens on the inbound's port on 127.0.0.1.
type: Dataplane
mesh: default
name: {{ name }}
networking:
  address: {{ host.address }}
  inbound:
  - port: {{ port }}
    name: http
    tags: {kuma.io/service: '{{ name }}', kuma.io/protocol: http, '{{ tag }}': a}
  outbound:
  - {port: 9001, address: {{ host.address }}, tags: {kuma.io/service: backend}}
probes:
  port: 9000
  endpoints: [{inboundPort: {{ port }}, inboundPath: /, path: /app/ready}]
