# A header-based canary: only requests with `x-canary: true` reach version v2 of backend, in any zone.
type: MeshHTTPRoute
mesh: default
name: backend-canary
spec:
  targetRef: {kind: Mesh} # The callers that use this route.
  to:
  - targetRef: {kind: MeshService, name: backend}
    rules:
    - matches: # The most specific match wins, regardless of the order.
      - path: {type: PathPrefix, value: /}
        headers: [{name: x-canary, value: 'true'}]
      default:
        backendRefs: [{kind: MeshServiceSubset, name: backend, tags: {version: v2}}]
    - matches:
      - path: {type: PathPrefix, value: /}
      default:
        backendRefs: [{kind: MeshServiceSubset, name: backend, tags: {version: v1}}]
