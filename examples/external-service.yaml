# Declare a server with Kuma's legacy kind.
type: ExternalService
mesh: default
name: example
tags: {kuma.io/service: example, kuma.io/protocol: http}
networking:
  address: example.com:443
  tls: {enabled: true}
