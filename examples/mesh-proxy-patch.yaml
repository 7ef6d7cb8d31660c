# Change a setting of Envoy that no policy covers.
type: MeshProxyPatch
mesh: default
name: web
spec:
  targetRef: {kind: MeshService, name: web}
  default:
    appendModifications:
    - cluster:
        operation: Patch
        match: {name: backend}
        value: "perConnectionBufferLimitBytes: 65536"
