# Only web may call billing. Permissions require mTLS.
type: MeshTrafficPermission
mesh: default
name: billing
spec:
  targetRef: {kind: MeshService, name: billing}
  from:
  - targetRef: {kind: Mesh}
    default: {action: Deny}
  - targetRef: {kind: MeshService, name: web} # Overrides the entry above.
    default: {action: Allow}
