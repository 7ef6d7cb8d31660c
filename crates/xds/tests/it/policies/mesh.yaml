# The sidecar, its first service, a destination and a route are all named api, so that one name
# selects any of them.
type: Mesh
name: default
meshServices: {mode: ReachableBackends}
mtls: {enabledBackend: ca, backends: [{name: ca, type: builtin}]}
tracing:
  backends:
  - {name: file, type: zipkin, conf: {url: "http://zipkin:9411/api/v2/spans"}}
  - {name: tcp, type: datadog, conf: {address: agent, port: 8126}}
logging:
  defaultBackend: file
  backends:
  - {name: file, type: file, conf: {path: /dev/null}}
  - {name: tcp, type: tcp, format: "%KUMA_MESH% 100%%", conf: {address: "[::1]:5140"}}
---
type: MeshOpenTelemetryBackend
name: api
mesh: default
labels: {kuma.io/display-name: api}
spec: {protocol: http, endpoint: {address: otel, port: 4318}}
---
type: MeshHTTPRoute
name: api
mesh: default
labels: {k8s.kuma.io/namespace: shop, kuma.io/policy-role: system}
spec:
  to:
  - targetRef: {kind: MeshService, name: h2}
    rules: [{matches: [{path: {type: PathPrefix, value: /routed}}], default: {}}]
---
type: Dataplane
name: api
mesh: default
labels: {k8s.kuma.io/namespace: shop}
networking:
  address: 10.0.0.1
  inbound:
  - {name: http, port: 80, servicePort: 8080, tags: {kuma.io/service: api, kuma.io/protocol: http, version: v1}}
  - {name: h2, port: 81, servicePort: 8081, tags: {kuma.io/service: h2, kuma.io/protocol: http2, version: v1}}
  - {name: grpc, port: 82, servicePort: 8082, tags: {kuma.io/service: rpc, kuma.io/protocol: grpc, version: v2}}
  - {name: tcp, port: 83, servicePort: 8083, tags: {kuma.io/service: db, version: v1}}
  transparentProxying: {redirectPortInbound: 15006, redirectPortOutbound: 15001, reachableServices: [absent]}
  outbound:
  - {port: 9000, tags: {kuma.io/service: api}}
  - {port: 9001, tags: {kuma.io/service: h2}}
  - {port: 9002, tags: {kuma.io/service: rpc}}
  - {port: 9003, tags: {kuma.io/service: db}}
  - {port: 9004, tags: {kuma.io/service: absent}}
  - {port: 9005, backendRef: {kind: MeshService, name: api.shop, port: 2}}
  - {port: 9006, backendRef: {kind: MeshService, name: api.shop, port: 3}}
---
type: Dataplane
name: other
mesh: default
networking:
  address: 10.0.0.2
  inbound: [{port: 80, tags: {kuma.io/service: api, kuma.io/protocol: http, version: v4}}]
---
type: MeshService
name: api.shop
mesh: default
labels: {kuma.io/zone: east, kuma.io/display-name: api, k8s.kuma.io/namespace: shop}
spec:
  selector: {dataplaneTags: {version: v1}}
  ports:
  - {name: http, port: 2, targetPort: 80, appProtocol: http}
  - {name: tcp, port: 3, targetPort: 83}
---
type: MeshMultiZoneService
name: api
mesh: default
spec:
  selector: {meshService: {matchLabels: {kuma.io/display-name: api}}}
  ports: [{name: http, port: 2, appProtocol: http}, {name: tcp, port: 3}]
---
type: ZoneIngress
name: east-1
zone: east
networking: {address: 10.9.0.1, port: 10001, advertisedAddress: 192.168.0.1, advertisedPort: 10001}
---
type: ZoneIngress
name: west-1
zone: west
networking: {address: 10.9.0.1, port: 10001, advertisedAddress: 192.168.1.1, advertisedPort: 10001}
availableServices:
- {mesh: default, instances: 2, tags: {kuma.io/service: api, kuma.io/protocol: http, version: v2}}
