# Give each proxy a SPIFFE ID for its workload.
type: MeshIdentity
mesh: default
name: main
spec:
  selector: {dataplane: {}}
  provider:
    type: Bundled
    bundled: {autogenerate: {enabled: true}, insecureAllowSelfSigned: true}
