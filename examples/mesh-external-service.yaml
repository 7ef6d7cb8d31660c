# Call an HTTPS server as example.extsvc.mesh.local.
type: MeshExternalService
mesh: default
name: example
spec:
  match: {port: 80, protocol: http}
  endpoints: [{address: example.com, port: 443}]
  tls: {enabled: true}
