# One policy of each kind. Each selects as many of the calls as it can, and allows them all.
given:
- type: Mesh
  name: default
  mtls: {enabledBackend: ca-1, backends: [{name: ca-1, type: builtin}]}
  logging: {defaultBackend: file, backends: [{name: file, type: file, conf: {path: $LAB/pairs.log}}]}
  tracing:
    defaultBackend: zipkin
    backends: [{name: zipkin, type: zipkin, sampling: 100, conf: {url: 'http://zipkin.example.com:9411/api/v2/spans'}}]
- type: MeshExternalService
  name: payments
  spec: {match: {port: 80, protocol: http}, endpoints: [{address: pay.example.com, port: 443}], tls: {enabled: true}}
- type: ExternalService
  name: legacy
  tags: {kuma.io/service: legacy, kuma.io/protocol: http}
  networking: {address: 'legacy.example.com:80'}

calls:
- {call: web api, times: 4, expect: status=200 body=complete}
- {call: web api POST /, bytes: 200000, times: 2, expect: status=200 bytes=200000}
- {call: web orders, expect: grpc=0}
- {call: web redis, times: 2, expect: service=redis}
- {run: web greeting greeter.mesh 23307, expect: output=hello}
- {run: web status api.mesh, expect: output=200}
- {run: web get payments.extsvc.mesh.local, expect: output=pay.example.com}
- {run: web get legacy.mesh, expect: output=legacy.example.com}
- {run: 'web get https://example.com', expect: output=example.com}

policies:
- type: MeshAccessLog
  name: pair
  spec:
    to: [{targetRef: &mesh {kind: Mesh}, default: {backends: [{type: Tcp, tcp: {address: 'logs.example.com:5000'}}]}}]
- type: MeshCircuitBreaker
  name: pair
  spec:
    to:
    - targetRef: *mesh
      default:
        connectionLimits: {maxRequests: 20, maxConnections: 20}
        outlierDetection: {maxEjectionPercent: 100, healthyPanicThreshold: 0, detectors: {totalFailures: {consecutive: 1}}}
- type: MeshFaultInjection
  name: pair
  spec: {from: [{targetRef: &web {kind: MeshService, name: web}, default: {http: [&delay {delay: {value: 5ms, percentage: 100}}]}}]}
- type: MeshHealthCheck
  name: pair
  spec:
    targetRef: *web
    to: [{targetRef: *mesh, default: {healthyPanicThreshold: 0, http: {path: /health}, tcp: {}, grpc: {serviceName: orders}}}]
- type: MeshHTTPRoute
  name: pair
  spec:
    to:
    - targetRef: {kind: MeshService, name: api}
      rules:
      - matches: [{path: {type: PathPrefix, value: /}}]
        default:
          filters: [{type: RequestMirror, requestMirror: {backendRef: {kind: MeshService, name: api-next}}}]
          backendRefs:
          - {kind: MeshServiceSubset, name: api, tags: {version: v1}}
          - {kind: MeshServiceSubset, name: api, tags: {version: v2}}
- type: MeshLoadBalancingStrategy
  name: pair
  spec:
    to:
    - targetRef: *mesh
      default:
        loadBalancer: {type: RingHash}
        hashPolicies: [{type: Header, header: {name: x-call}}]
        localityAwareness: {localZone: {affinityTags: [{key: rack}]}, crossZone: {failover: [{to: {type: Any}}]}}
- {type: MeshMetric, name: pair, spec: {default: {backends: [{type: Prometheus, prometheus: {port: 5670}}]}}}
- type: MeshPassthrough
  name: pair
  spec:
    default:
      appendMatch:
      - {type: Domain, value: example.com, port: 443, protocol: tls}
      - {type: Domain, value: '*.example.org', protocol: http}
- type: MeshProxyPatch
  name: pair
  spec:
    targetRef: *web
    default:
      appendModifications:
      - cluster: {operation: Patch, value: 'perConnectionBufferLimitBytes: 65536'}
      - networkFilter: {operation: Patch, match: {name: envoy.filters.network.http_connection_manager}, jsonPatches: [{op: add, path: /via, value: web}]}
- type: MeshRateLimit
  name: pair
  spec: {rules: [{default: {local: {http: {requestRate: &rate {num: 100, interval: 1s}}, tcp: {connectionRate: *rate}}}}]}
- type: MeshRetry
  name: pair
  spec: {to: [{targetRef: *mesh, default: {http: {numRetries: 1, perTryTimeout: 20s}, grpc: {numRetries: 1}, tcp: {maxConnectAttempt: 1}}}]}
- type: MeshTCPRoute
  name: pair
  spec:
    to:
    - targetRef: {kind: MeshService, name: redis}
      rules: [{default: {backendRefs: [{kind: MeshServiceSubset, name: redis, tags: {version: v2}}]}}]
- type: MeshTimeout
  name: pair
  spec: {to: [{targetRef: *mesh, default: {connectionTimeout: 10s, idleTimeout: 30s, http: {requestTimeout: 20s}}}]}
- {type: MeshTLS, name: pair, spec: {rules: [{default: {mode: Permissive, tlsVersion: {min: TLS13}}}]}}
- type: MeshTrace
  name: pair
  spec: {default: {backends: [{type: OpenTelemetry, openTelemetry: {endpoint: 'otel.example.com:4317'}}]}}
- {type: MeshTrafficPermission, name: pair, spec: {from: [{targetRef: *web, default: {action: Allow}}]}}

- &legacy
  type: TrafficPermission
  name: pair
  sources: &from-web [{match: {kuma.io/service: web}}]
  destinations: &all [{match: {kuma.io/service: '*'}}]
- {<<: *legacy, type: CircuitBreaker, conf: {maxEjectionPercent: 100, detectors: {totalErrors: {consecutive: 1}}}}
- {<<: *legacy, type: FaultInjection, destinations: [{match: {kuma.io/service: '*', kuma.io/protocol: http}}], conf: *delay}
- <<: *legacy
  type: HealthCheck
  destinations: [{match: {kuma.io/service: api}}, {match: {kuma.io/service: legacy}}]
  conf: {interval: 10s, timeout: 10s, unhealthyThreshold: 1, healthyThreshold: 1, healthyPanicThreshold: 0, http: {path: /health}}
- {<<: *legacy, type: RateLimit, conf: {http: {requests: 100, interval: 1s}}}
- {<<: *legacy, type: Retry, conf: {http: {numRetries: 1}}}
- {<<: *legacy, type: Timeout, conf: {connectTimeout: 10s, http: {requestTimeout: 20s}}}
- {<<: *legacy, type: TrafficLog}
- <<: *legacy
  type: TrafficRoute
  destinations: [{match: {kuma.io/service: api}}]
  conf: {destination: {kuma.io/service: api, version: v2}}
- {type: TrafficTrace, name: pair, selectors: *all}
- type: ProxyTemplate
  name: pair
  selectors: *from-web
  conf: {imports: [default-proxy], modifications: [{virtualHost: {operation: patch, value: 'includeAttemptCountInResponse: true'}}]}
- type: VirtualOutbound
  name: pair
  selectors: [{match: {kuma.io/service: api}}]
  conf: {host: '{{.version}}.{{.service}}.mesh', port: '80', parameters: [{name: service, tagKey: kuma.io/service}, {name: version}]}
