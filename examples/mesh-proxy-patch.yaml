# Change a setting of Envoy that no policy covers.
type: MeshProxyPatch
mesh: default
name: web
spec:
  targetRef: {kind: MeshService, name: web}
  default:
    appendModifications:
    - virtualHost:
        operation: Patch
        match: {name: backend}
        value: "includeAttemptCountInResponse: true" # Adds the header x-envoy-attempt-count.
