# Let web leave the mesh for one domain only.
type: MeshPassthrough
mesh: default
name: web
spec:
  targetRef: {kind: MeshSubset, tags: {kuma.io/service: web}}
  default:
    passthroughMode: Matched
    appendMatch: [{type: Domain, value: example.com, port: 443, protocol: tls}]
