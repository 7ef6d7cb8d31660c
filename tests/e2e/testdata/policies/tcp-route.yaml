# MeshTCPRoute.
- name: weights split connections across zones
  policies:
  - type: MeshTCPRoute
    spec:
      targetRef: {kind: MeshService, name: web}
      to:
      - targetRef: &db {kind: MeshService, name: db}
        rules:
        - default:
            backendRefs:
            - {kind: MeshServiceSubset, name: db, tags: {version: v1}, weight: 85}
            - {kind: MeshServiceSubset, name: db, tags: {version: v2}, weight: 15}
  changes:
  - {call: web db, times: 160, idle: 0, shares: {instance=db-v1 then=open: 85, instance=db-v2 then=open: 15}}
  keeps:
  - {call: batch db, times: 80, shares: {instance=db-v1: 50, instance=db-v2: 50}}

- name: a missing backend fails its share
  policies:
  - type: MeshTCPRoute
    spec:
      to:
      - targetRef: *db
        rules: [{default: {backendRefs: [{kind: MeshService, name: ghost}, {kind: MeshServiceSubset, name: db, tags: {version: v1}}]}}]
  changes:
  - {call: web db, times: 40, shares: {status=closed: 50, instance=db-v1: 50}}

- name: applies to an HTTP service unless a MeshHTTPRoute does
  policies:
  - type: MeshTCPRoute
    spec: {to: [{targetRef: &api {kind: MeshService, name: api}, rules: [{default: {backendRefs: [{kind: MeshService, name: admin}]}}]}]}
  - type: MeshHTTPRoute
    spec:
      targetRef: {kind: MeshService, name: web}
      to:
      - targetRef: *api
        rules: [{matches: [{path: {type: Exact, value: /a}}], default: {backendRefs: [{kind: MeshService, name: audit}]}}]
  changes:
  - {call: batch api /a, expect: instance=admin}
  - {call: web api /a, expect: service=audit}
  keeps:
  - {call: web api /b, expect: service=api}
