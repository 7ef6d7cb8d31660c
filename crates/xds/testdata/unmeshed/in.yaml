# `api` has a ready pod, a starting one and unmeshed ones, of which one has the starting pod's address. `left` has left
# the mesh, and `plain` was never in it. No permission allows any call, and `api-2` has no passthrough.
# Of the pods, only those of a headless Service in this mesh, or with direct access, are called at their own addresses.
type: Mesh
name: default
mtls: {enabledBackend: ca, backends: [{name: ca, type: builtin}]}
---
type: Dataplane
mesh: default
name: api-1
networking:
  address: 10.0.0.1
  inbound: [{port: 8080, tags: {kuma.io/service: api_shop_svc_80}}]
  transparentProxying: {redirectPortInbound: 15006, redirectPortOutbound: 15001, ipFamilyMode: IPv4}
---
type: Dataplane
mesh: default
name: api-2
labels: {higuma.io/starting: "true"}
networking:
  address: 10.0.0.2
  inbound: [{port: 8080, tags: {kuma.io/service: api_shop_svc_80}}]
  transparentProxying: {redirectPortInbound: 15006, redirectPortOutbound: 15001, ipFamilyMode: IPv4, directAccessServices: [api_shop_svc_81]}
---
type: MeshPassthrough
mesh: default
name: none
spec: {targetRef: {kind: Dataplane, name: api-2}, default: {passthroughMode: None}}
---
# A cluster IP stays in use when one of its pods fails.
type: MeshCircuitBreaker
mesh: default
name: no-panic
spec:
  to:
  - targetRef: {kind: MeshService, name: left_other_svc_80}
    default: {outlierDetection: {healthyPanicThreshold: 0, detectors: {totalFailures: {consecutive: 3}}}}
---
type: ClusterService
name: api.shop
addresses: [10.96.0.2]
ports:
- port: 80
  service: api_shop_svc_80
  unmeshed:
    meshes: [default]
    groups: [{tags: {app: api}, ready: ["10.0.0.2:8080", "10.0.0.3:8080"], terminating: ["10.0.0.4:8080"]}]
---
type: ClusterService
name: left.other
addresses: [10.96.0.3]
ports: [{port: 80, service: left_other_svc_80, unmeshed: {meshes: [default], groups: [{ready: ["10.96.0.3:80"]}]}}]
---
type: ClusterService
name: plain.other
addresses: [10.96.0.4]
ports: [{port: 80, service: plain_other_svc_80, unmeshed: {}}]
---
type: ClusterService
name: kubernetes.default
addresses: [10.96.0.1]
ports: [{port: 443, service: kubernetes_default_svc_443, unmeshed: {}}]
---
type: MeshedPods
name: shop
groups:
- {mesh: default, isCalledDirectly: true, ports: {db_shop_svc_5432: 5432, db_shop_svc_80: 8080}, addresses: [10.0.0.5, 10.0.0.6]}
- {mesh: default, ports: {api_shop_svc_80: 8080, api_shop_svc_81: 8081}, addresses: [10.0.0.1, 10.0.0.2]}
- {mesh: other, isCalledDirectly: true, ports: {old_shop_svc_80: 8080}, addresses: [10.0.0.7]}
