# A caller's own timeouts and limits say nothing about the health of an instance.
- name: request timeouts eject no instance
  policies:
  - &timeout
    type: MeshTimeout
    spec:
      targetRef: &web {kind: MeshService, name: web}
      to: [{targetRef: {kind: Mesh}, default: {http: {requestTimeout: 500ms}}}]
  changes:
  - &times-out
    call: web audit
    times: 12
    concurrent: true
    app: {delay: [1200]}
    counter: web ejections_enforced_total
    expect: status=504 counted=0
  - {<<: *times-out, call: web rpc, expect: grpc=14 counted=0}
  keeps:
  - {<<: *times-out, call: web rpc, app: {grpc: [2]}, expect: grpc=2 counted=0}

- name: neither do the statuses of a gRPC server
  policies:
  - type: MeshTimeout
    spec: {targetRef: *web, to: [{targetRef: {kind: MeshService, name: audit}, default: {http: {requestTimeout: 500ms}}}]}
  changes: [*times-out]
  keeps:
  - {<<: *times-out, call: web rpc, app: {grpc: [4]}, expect: grpc=4 counted=0}
  - {<<: *times-out, call: web rpc, app: {grpc: [14]}, expect: grpc=14 counted=0}

- name: neither does a gRPC server's rate limit
  given: [*timeout]
  policies:
  - type: MeshRateLimit
    spec: {targetRef: {kind: MeshService, name: rpc}, rules: [{default: {local: {http: {requestRate: {num: 6, interval: 1h}}}}}]}
  changes:
  - {call: web rpc, times: 12, counter: web ejections_enforced_total, shares: {grpc=0 counted=0: 50, grpc=8 counted=0: 50}}

- name: timeouts eject no instance with a circuit breaker
  given:
  - &breaker
    type: MeshCircuitBreaker
    spec:
      targetRef: *web
      to:
      - targetRef: &audit {kind: MeshService, name: audit}
        default:
          outlierDetection:
            maxEjectionPercent: 100
            detectors: {totalFailures: {consecutive: 1}, gatewayFailures: {consecutive: 1}}
  policies: [*timeout]
  changes: [*times-out]

- name: per-try timeouts eject no instance
  given: [*breaker]
  policies:
  - type: MeshRetry
    spec: {targetRef: *web, to: [{targetRef: {kind: Mesh}, default: {http: {numRetries: 1, perTryTimeout: 300ms}}}]}
  changes:
  - *times-out
  - {<<: *times-out, call: web api}

- name: stream timeouts eject no instance
  given: [*breaker]
  policies:
  - type: MeshTimeout
    spec:
      targetRef: *web
      to:
      - {targetRef: *audit, default: {http: {streamIdleTimeout: 500ms}}}
      - {targetRef: {kind: MeshService, name: api}, default: {http: {maxStreamDuration: 500ms}}}
  changes:
  - *times-out
  - {<<: *times-out, call: web api}

- name: limits and cancellations eject no instance
  given: [*breaker]
  policies:
  - type: MeshCircuitBreaker
    name: limit
    spec: {targetRef: *web, to: [{targetRef: *audit, default: {connectionLimits: {maxRequests: 6}}}]}
  changes:
  - {<<: *times-out, shares: {status=200 counted=0: 50, status=503 counted=0: 50}}
  keeps:
  - {<<: *times-out, times: 3, deadline: 300, expect: status=pending counted=0}
  # Without a circuit breaker, neither do error responses.
  - {<<: *times-out, call: web api, app: {status: [503]}, expect: status=503 counted=0}

- name: a timeout stays a 504 if a patch replaces the local replies
  given:
  - type: MeshProxyPatch
    spec:
      targetRef: *web
      default:
        appendModifications:
        - networkFilter:
            operation: Patch
            match: {name: envoy.filters.network.http_connection_manager, origin: outbound}
            jsonPatches: [{op: add, path: /localReplyConfig, value: {}}]
  policies: [*timeout]
  changes:
  - {call: web admin, app: {delay: [1200]}, expect: status=504}
