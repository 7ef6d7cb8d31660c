# `api` has left the mesh. Its proxies served HTTP, but its MeshService says TCP, so its caller keeps a TCP listener.
type: Mesh
name: default
meshServices: {mode: Exclusive}
---
type: Dataplane
mesh: default
name: web-1
networking:
  address: 10.0.0.1
  inbound: [{port: 8080, tags: {kuma.io/service: web}}]
  transparentProxying: {redirectPortInbound: 15006, redirectPortOutbound: 15001, ipFamilyMode: IPv4}
---
type: MeshService
mesh: default
name: api.shop
labels: {kuma.io/zone: east}
spec:
  selector: {dataplaneTags: {k8s.kuma.io/service-name: api}}
  ports: [{port: 80, targetPort: 8080, appProtocol: tcp}]
---
type: ClusterService
name: api.shop
addresses: [10.96.0.2]
ports:
- port: 80
  service: api_shop_svc_80
  unmeshed: {meshes: [default], protocol: http, declaredProtocol: tcp, groups: [{ready: ["10.96.0.2:80"]}]}
