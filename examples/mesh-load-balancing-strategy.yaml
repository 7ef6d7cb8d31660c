# Prefer the own zone, and keep users on one instance.
type: MeshLoadBalancingStrategy
mesh: default
name: backend
spec:
  to:
  - targetRef: {kind: MeshService, name: backend}
    default:
      loadBalancer: {type: RingHash}
      hashPolicies: [{type: Header, header: {name: x-user}}]
