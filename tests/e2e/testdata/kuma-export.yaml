# Resources in the format of `kumactl export`. The test adds the two Secrets.
type: Mesh
name: shop
tracing: {backends: [{name: z, type: zipkin, conf: {url: 'http://zipkin:9411/api/v2/spans'}}]}
mtls:
  enabledBackend: own
  backends: [{name: own, type: provided, conf: {cert: {secret: own.pem}, key: {secret: own.key}}}]
---
type: MeshTrafficPermission
mesh: shop
name: zone-policy-x5c2
labels: {kuma.io/origin: zone, kuma.io/zone: old}
spec: {from: [{targetRef: {kind: Mesh}, default: {action: Allow}}]}
---
type: TrafficPermission
mesh: shop
name: all
sources: [{match: {kuma.io/service: '*'}}]
destinations: [{match: {kuma.io/service: '*'}}]
---
type: MeshGatewayRoute
mesh: shop
name: all
spec: {}
---
type: DataplaneInsight
mesh: shop
name: web
