# Declare a server with Kuma's legacy kind.
type: ExternalService
mesh: default
name: example
tags: {kuma.io/service: example, kuma.io/protocol: http}
networking:
  address: example.com:443
  tls: {enabled: true}
  # Otherwise the proxy would also add TLS to calls to https://example.com, which already have it.
  disableHostDNSEntry: true
