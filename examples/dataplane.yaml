# One instance of the web service, which calls backend.
type: Dataplane
mesh: default
name: web-1
networking:
  address: 10.1.0.10 # Other proxies connect to this address.
  inbound:
  - port: 8000 # Envoy accepts mesh traffic here and forwards it to the application.
    serviceAddress: 127.0.0.1
    servicePort: 8080
    tags: {kuma.io/service: web, kuma.io/protocol: http, version: v1}
  outbound:
  - port: 10001 # The application reaches backend at 127.0.0.1:10001.
    tags: {kuma.io/service: backend}
