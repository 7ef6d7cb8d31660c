# Circuit breakers, health checks, rate limits, faults and load balancing, in both generations.
- name: ejects an instance that fails
  policies:
  - type: MeshCircuitBreaker
    spec:
      targetRef: &web {kind: MeshService, name: web}
      to:
      - targetRef: &audit {kind: MeshService, name: audit}
        default:
          outlierDetection: {baseEjectionTime: 30s, maxEjectionPercent: 50, detectors: {totalFailures: {consecutive: 1}}}
  changes: &ejects
  - {call: web audit, times: 12, app: &v1-fails {only: audit-v1, status: [500]}, counter: web audit.*ejections_enforced_consecutive_5xx, expect: counted=1}
  keeps:
  - {call: web audit, times: 10, app: *v1-fails, expect: status=200 version=v2}
  - {call: batch audit, times: 20, app: *v1-fails, shares: {status=500: 50, status=200: 50}}

- name: the legacy CircuitBreaker ejects it too
  policies:
  - type: CircuitBreaker
    sources: &from-web [{match: {kuma.io/service: web}}]
    destinations: &to-audit [{match: {kuma.io/service: audit}}]
    conf: {maxEjectionPercent: 50, detectors: {totalErrors: {consecutive: 1}}}
  changes: *ejects

- name: limits the rate of one client
  policies:
  - type: MeshRateLimit
    spec:
      targetRef: &admin {kind: MeshService, name: admin}
      rules:
      - matches: [{spiffeID: {type: Exact, value: spiffe://default/web}}]
        default: {local: {http: {requestRate: {num: 5, interval: 1h}, onRateLimit: {status: 423}}}}
  changes: &limited
  - {call: web admin, times: 10, shares: {status=200: 50, status=423 attempts=0: 50}}
  keeps: &others
  - {call: batch admin, times: 10, expect: status=200}
  - {call: web audit, times: 10, expect: status=200}

- name: the legacy RateLimit selects clients by tags
  policies:
  - type: RateLimit
    sources: [{match: {team: shop, kuma.io/service: '*'}}]
    destinations: &to-admin [{match: {kuma.io/service: admin}}]
    conf: {http: {requests: 5, interval: 1h, onRateLimit: {status: 423}}}
  changes: *limited
  keeps: *others

- name: injects faults for one client, also across zones
  policies:
  - type: MeshFaultInjection
    spec:
      targetRef: {kind: MeshService, name: h2}
      from:
      - targetRef: *web
        default: {http: [{delay: {value: 1100ms, percentage: 100}}, {abort: {httpStatus: 418, percentage: 100}}]}
  changes:
  - {call: web h2, expect: status=418 slow=true attempts=0}
  keeps:
  - {call: batch h2, expect: status=200}
  - {call: batch h2, headers: {x-kuma-tags: '&kuma.io/service=web&'}, expect: status=200 request.x-kuma-tags=-}

- name: the legacy FaultInjection aborts a share
  policies:
  - type: FaultInjection
    sources: *from-web
    destinations: [{match: {kuma.io/service: admin, kuma.io/protocol: http}}]
    conf: {abort: {httpStatus: 418, percentage: 50}}
  changes:
  - {call: web admin, times: 40, shares: {status=418: 50, status=200: 50}}
  keeps: *others

- name: hashes a header
  policies:
  - type: MeshLoadBalancingStrategy
    spec:
      targetRef: *web
      to:
      - targetRef: *audit
        default: {loadBalancer: {type: RingHash}, hashPolicies: [{type: Header, header: {name: x-user}}]}
  changes:
  - {call: web audit, times: 60, headers: {x-user: a}, shares: {repeat=true: 99, repeat=false: 1}}

- name: prefers the local zone
  policies:
  - {type: MeshLoadBalancingStrategy, spec: {targetRef: *web, to: [{targetRef: {kind: Mesh}, default: {}}]}}
  changes:
  - {call: web api, times: 20, expect: instance=api-v1}
  keeps:
  - {call: web h2, expect: status=200}

- name: a failover rule can exclude all other zones
  policies:
  - type: MeshLoadBalancingStrategy
    spec:
      targetRef: *web
      to: [{targetRef: {kind: Mesh}, default: {localityAwareness: {crossZone: {failover: [{to: {type: None}}]}}}}]
  changes:
  - {call: web h2, expect: status=503}
  keeps:
  - {call: batch h2, expect: status=200}

- name: a failing health check removes all instances
  policies:
  - type: MeshHealthCheck
    spec:
      targetRef: *web
      to:
      - targetRef: *audit
        default: {unhealthyThreshold: 1, failTrafficOnPanic: true, http: {path: /health, expectedStatuses: [204]}}
  changes: &unhealthy
  - {call: web audit, expect: status=503 attempts=0}
  keeps:
  - {call: batch audit, expect: status=200}

- name: so does the legacy HealthCheck
  policies:
  - type: HealthCheck
    sources: *from-web
    destinations: *to-audit
    conf:
      {interval: 1s, timeout: 5s, unhealthyThreshold: 1, healthyThreshold: 1, failTrafficOnPanic: true, http: {path: /, expectedStatuses: [204]}}
  changes: *unhealthy

- name: health checks get no faults
  given:
  - type: MeshFaultInjection
    spec: {targetRef: *admin, rules: [{default: {http: [{abort: {httpStatus: 418, percentage: 100}}]}}]}
  policies:
  - &checks
    type: MeshHealthCheck
    spec:
      targetRef: *web
      to:
      - {targetRef: *audit, default: {unhealthyThreshold: 1, failTrafficOnPanic: true, http: {path: /, expectedStatuses: [204]}}}
      - {targetRef: *admin, default: {unhealthyThreshold: 1, failTrafficOnPanic: true, http: {path: /}}}
  changes: *unhealthy
  keeps:
  - {call: web admin, expect: status=418}
  - {call: web admin, headers: {x-higuma-health-check: 'true'}, expect: status=418}

- name: health checks use up no rate limit
  policies:
  - type: MeshRateLimit
    spec: {targetRef: *admin, rules: [{default: {local: {http: {requestRate: {num: 5, interval: 1h}}}}}]}
  - *checks
  changes: *unhealthy
  keeps:
  - {call: web admin, times: 5, expect: status=200}

- name: a TCP health check sends its request and matches the response
  policies:
  - type: MeshHealthCheck
    spec:
      targetRef: *web
      to:
      - targetRef: {kind: MeshService, name: db}
        default: {failTrafficOnPanic: true, tcp: {send: "GET / HTTP/1.1\r\nhost: db\r\n\r\n", receive: [db-v1]}}
  changes:
  - {call: web db, times: 20, expect: instance=db-v1}

- name: a gRPC health check passes only for a service that is serving
  policies:
  - type: MeshHealthCheck
    spec:
      targetRef: *web
      to:
      - targetRef: {kind: MeshService, name: rpc}
        default: {unhealthyThreshold: 1, failTrafficOnPanic: true, grpc: {serviceName: stopped}}
  - type: MeshHealthCheck
    name: serving
    spec:
      targetRef: {kind: MeshService, name: batch}
      to:
      - targetRef: {kind: MeshService, name: rpc}
        default: {unhealthyThreshold: 1, failTrafficOnPanic: true, grpc: {serviceName: rpc}}
  changes:
  - {call: web rpc, expect: grpc=14 attempts=0}
  keeps:
  - {call: batch rpc, expect: grpc=0}
