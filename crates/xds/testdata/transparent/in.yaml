# web-1 is transparent. It may call api, by its tag and as a MeshMultiZoneService with a part in each
# zone, but not db.
type: Mesh
name: default
mtls: {enabledBackend: ca-1, backends: [{name: ca-1, type: builtin}]}
---
type: MeshTrafficPermission
name: api
mesh: default
spec:
  targetRef: {kind: MeshService, name: api}
  from: [{targetRef: {kind: MeshService, name: web}, default: {action: Allow}}]
---
type: Dataplane
name: web-1
mesh: default
networking:
  address: 10.0.0.1
  inbound: [{port: 8080, tags: {kuma.io/service: web}}]
  transparentProxying: {redirectPortInbound: 15006, redirectPortOutbound: 15001}
---
type: Dataplane
name: api-1
mesh: default
networking:
  address: 10.0.0.2
  inbound:
  - {port: 8000, servicePort: 80, tags: {kuma.io/service: api}}
  - {port: 5432, servicePort: 5433, tags: {kuma.io/service: db}}
---
type: ZoneIngress
name: east-1
zone: east
networking: {address: 10.0.0.9, port: 10001}
---
type: ZoneIngress
name: west-1
zone: west
networking: {address: 10.1.0.9, port: 10001, advertisedAddress: 10.1.0.9, advertisedPort: 10001}
availableServices: [{mesh: default, instances: 2, tags: {kuma.io/service: api}}]
---
type: MeshService
name: backend
mesh: default
labels: {kuma.io/zone: east, app: api}
spec:
  selector: {dataplaneTags: {kuma.io/service: api}}
  ports: [{port: 8080, targetPort: 8000}]
---
type: MeshService
name: other
mesh: default
labels: {kuma.io/zone: west, app: api}
spec:
  selector: {dataplaneTags: {kuma.io/service: api}}
  ports: [{port: 8080}]
  identities: [{type: ServiceTag, value: api}]
  state: Available
---
type: MeshMultiZoneService
name: any
mesh: default
spec:
  selector: {meshService: {matchLabels: {app: api}}}
  ports: [{port: 8080}]
---
type: Vip
name: api.mesh
address: 240.1.0.1
services: {default: api}
---
type: Vip
name: db.mesh
address: 240.1.0.2
services: {default: db}
---
type: Vip
name: any.mzsvc.mesh.local
address: 243.1.0.1
services: {default: MeshMultiZoneService/any}
