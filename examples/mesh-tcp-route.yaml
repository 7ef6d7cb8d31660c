# A gradual migration: 10% of the new connections from billing to redis go to version v2.
type: MeshTCPRoute
mesh: default
name: redis-migration
spec:
  targetRef: {kind: MeshService, name: billing}
  to:
  - targetRef: {kind: MeshService, name: redis}
    rules:
    - default:
        backendRefs: # Weights are relative. Open connections stay with their instance.
        - {kind: MeshServiceSubset, name: redis, tags: {version: v1}, weight: 90}
        - {kind: MeshServiceSubset, name: redis, tags: {version: v2}, weight: 10}
