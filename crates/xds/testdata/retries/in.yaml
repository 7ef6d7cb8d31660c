type: Mesh
name: default
mtls: {enabledBackend: ca, backends: [{name: ca, type: builtin}]}
---
type: MeshRetry
name: all
mesh: default
spec:
  to:
  - targetRef: {kind: Mesh}
    default:
      tcp: {maxConnectAttempt: 3}
      grpc: {numRetries: 2, retryOn: [Internal]}
      http:
        numRetries: 4
        perTryTimeout: 2s
        backOff: {baseInterval: 10ms, maxInterval: 1s}
        retryOn: [5xx, "409", HttpMethodGet]
        hostSelection: [{predicate: OmitHostsWithTags, tags: {version: v2}}]
---
type: Dataplane
name: web-1
mesh: default
networking:
  address: 10.0.0.1
  inbound: [{port: 8080, servicePort: 8081, tags: {kuma.io/service: web}}]
  outbound:
  - {port: 9001, tags: {kuma.io/service: api}}
  - {port: 9002, tags: {kuma.io/service: rpc}}
  - {port: 9003, tags: {kuma.io/service: db}}
---
type: ZoneIngress
name: west-1
zone: west
networking: {address: 10.9.0.1, port: 10001, advertisedAddress: 192.168.1.1, advertisedPort: 10001}
availableServices:
- {mesh: default, instances: 1, tags: {kuma.io/service: api, kuma.io/protocol: http, version: v2}}
- {mesh: default, instances: 1, tags: {kuma.io/service: rpc, kuma.io/protocol: grpc, version: v2}}
- {mesh: default, instances: 1, tags: {kuma.io/service: db, kuma.io/protocol: tcp, version: v2}}
