# MeshTrafficPermission. It replaces the mesh's allow-all TrafficPermission on the inbounds that it selects.
- name: from allows, denies and omits callers
  policies:
  - type: MeshTrafficPermission
    spec:
      targetRef: {kind: MeshService, name: api}
      from: &shop [{targetRef: {kind: MeshSubset, tags: {team: shop}}, default: {action: Allow}}]
  - type: MeshTrafficPermission
    name: db
    spec:
      targetRef: {kind: MeshService, name: db}
      from:
      - {targetRef: {kind: Mesh}, default: {action: Allow}}
      - {targetRef: {kind: MeshService, name: batch}, default: {action: Deny}}
  changes:
  - {call: batch api, times: 6, expect: status=403 attempts=0}
  - {call: batch db, times: 6, expect: status=closed}
  keeps:
  - {call: web api, times: 6, expect: status=200}
  - {call: web db, times: 6, expect: service=db}
  - {call: batch admin, expect: status=200}

- name: an exact denial beats any allowance
  policies:
  - type: MeshTrafficPermission
    spec:
      targetRef: &admin {kind: MeshService, name: admin}
      rules: [{default: {deny: [&web {spiffeID: {type: Exact, value: 'spiffe://default/web'}}]}}]
  - type: MeshTrafficPermission
    name: allow
    spec: {targetRef: *admin, rules: [{default: {allow: [*web, {spiffeID: {type: Prefix, value: 'spiffe://default'}}]}}]}
  changes:
  - {call: web admin, expect: status=403}
  keeps:
  - {call: batch admin, expect: status=200}

- name: prefixes match whole segments, and shadow denials are counted
  policies:
  - type: MeshTrafficPermission
    spec:
      targetRef: *admin
      rules: [{default: {allow: [{spiffeID: {type: Prefix, value: 'spiffe://default/bat'}}], allowWithShadowDeny: [*web]}}]
  changes:
  - {call: batch admin, expect: status=403}
  - {call: web admin, counter: servers-east http.*shadow_denied$, expect: status=200 counted=1}
