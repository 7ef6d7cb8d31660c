type: Mesh
name: default
mtls: {enabledBackend: ca, backends: [{name: ca, type: builtin}]}
---
type: MeshAccessLog
name: all
mesh: default
spec:
  to:
  - targetRef: {kind: MeshService, name: api}
    default:
      backends:
      - type: File
        file:
          path: /dev/stdout
          format:
            type: Json
            json:
            - {key: f_status, value: "%RESPONSE_CODE%"}
            - {key: f_path, value: "%PATH%"}
            - {key: f_mesh, value: "%KUMA_MESH%"}
            - {key: f_time, value: "%START_TIME%"}
            - {key: f_bytes, value: "%BYTES_SENT%"}
            - {key: f_host, value: "%UPSTREAM_HOST%"}
      - {type: OpenTelemetry, openTelemetry: {endpoint: otel.example.com, body: "%KUMA_SOURCE_SERVICE%"}}
---
type: MeshAccessLog
name: inbound
mesh: default
spec:
  rules:
  - matches: [{spiffeID: {type: Exact, value: "spiffe://default/api"}}]
    default: {backends: [{type: Tcp, tcp: {address: "logs.example.com:5140"}}]}
---
type: Dataplane
name: web-1
mesh: default
networking:
  address: 10.0.0.1
  inbound: [{port: 8080, servicePort: 8081, tags: {kuma.io/service: web}}]
  outbound:
  - {port: 9001, tags: {kuma.io/service: api}}
---
type: ZoneIngress
name: west-1
zone: west
networking: {address: 10.9.0.1, port: 10001, advertisedAddress: 192.168.1.1, advertisedPort: 10001}
availableServices:
- {mesh: default, instances: 1, tags: {kuma.io/service: api, kuma.io/protocol: http, version: v2}}
