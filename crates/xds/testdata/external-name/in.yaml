# The name of an ExternalService has a VIP. Its other ports are passed through for open-1, and for restricted-1 as far
# as a wildcard allows them. Neither may call the declared port.
type: Mesh
name: default
---
type: ExternalService
name: pay
mesh: default
tags: {kuma.io/service: pay}
networking: {address: "pay.example.com:80"}
---
type: Vip
name: pay.example.com
address: 240.1.0.1
services: {default: pay}
---
type: MeshPassthrough
name: restricted
mesh: default
spec:
  targetRef: {kind: Dataplane, name: restricted-1}
  default: {appendMatch: [{type: Domain, value: "*.example.com", port: 443, protocol: tls}]}
---
type: Dataplane
name: open-1
mesh: default
networking:
  address: 10.0.0.1
  inbound: [{port: 8080, tags: {kuma.io/service: open}}]
  transparentProxying: {redirectPortInbound: 15006, redirectPortOutbound: 15001, ipFamilyMode: IPv4, reachableServices: [none]}
---
type: Dataplane
name: restricted-1
mesh: default
networking:
  address: 10.0.0.2
  inbound: [{port: 8080, tags: {kuma.io/service: restricted}}]
  transparentProxying: {redirectPortInbound: 15006, redirectPortOutbound: 15001, ipFamilyMode: IPv4, reachableServices: [none]}
