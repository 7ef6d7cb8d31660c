# mTLS is being disabled. Proxies send plaintext, but still accept mTLS from lagging peers.
type: Mesh
name: default
---
type: MtlsProgress
name: default
mesh: default
takesPlain: true
takesTls: true
signedBy: ca-1
trusts: [ca-1]
---
type: Dataplane
name: api-1
mesh: default
networking:
  address: 10.0.0.1
  inbound: [{port: 80, servicePort: 8080, tags: {kuma.io/service: api, kuma.io/protocol: http}}]
  outbound: [{port: 9000, tags: {kuma.io/service: api}}]
