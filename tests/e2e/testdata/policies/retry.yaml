# MeshRetry and Retry.
- name: retries over http, http2 and grpc
  policies:
  - type: MeshRetry
    spec:
      targetRef: &web {kind: MeshService, name: web}
      to:
      - targetRef: {kind: Mesh}
        default:
          http: {numRetries: 2, retryOn: [5xx]}
          grpc: {numRetries: 2, retryOn: [Canceled, Unavailable]}
  changes:
  - {call: web api, app: &twice {status: [500, 500, 200]}, expect: status=200 attempts=3}
  - {call: web api POST /, bytes: 1000, app: *twice, expect: status=200 attempts=3 bytes=1000}
  - {call: web api, app: &always {status: [500]}, expect: status=500 attempts=3}
  - {call: web h2, app: *twice, expect: status=200 attempts=3}
  - {call: web rpc, app: {grpc: [14, 14, 0]}, expect: grpc=0 attempts=3}
  - {call: web rpc, app: {grpc: [1, 0]}, expect: grpc=0 attempts=2}
  keeps:
  - {call: web api, app: {status: [404]}, expect: status=404 attempts=1}
  - {call: web rpc, app: {grpc: [13]}, expect: grpc=13 attempts=1}
  - {call: batch api, app: *always, expect: status=500 attempts=1}

- name: the server's proxy adds no attempts
  policies:
  - {type: MeshRetry, spec: {to: [{targetRef: &admin {kind: MeshService, name: admin}, default: {http: {numRetries: 2}}}]}}
  changes:
  - {call: web admin, app: {status: [502]}, expect: status=502 attempts=3}
  keeps:
  - {call: web admin, app: {status: [0]}, expect: status=503 attempts=3}
  - {call: web admin, app: *always, expect: status=500 attempts=1}

- name: numRetries 0 overrides a general policy
  given:
  - {type: MeshRetry, name: all, spec: {targetRef: *web, to: [{targetRef: {kind: Mesh}, default: &on-5xx {http: {numRetries: 2, retryOn: [5xx]}}}]}}
  policies:
  - {type: MeshRetry, name: a, spec: {targetRef: *web, to: [{targetRef: &api {kind: MeshService, name: api}, default: {http: {numRetries: 0}}}]}}
  changes:
  - {call: web api, app: *twice, expect: status=500 attempts=1}
  keeps:
  - {call: web admin, app: *twice, expect: status=200 attempts=3}

- name: conditions select what is retried
  policies:
  - type: MeshRetry
    spec:
      to:
      - {targetRef: *api, default: {http: {numRetries: 1, retryOn: ['429', HttpMethodGet]}}}
      - {targetRef: *admin, default: {http: {numRetries: 1, retriableResponseHeaders: [{name: x-again, type: Present}]}}}
      - targetRef: &audit {kind: MeshService, name: audit}
        default: {http: {numRetries: 1, retryOn: [5xx], retriableRequestHeaders: [{name: x-safe, type: Exact, value: 'true'}]}}
  changes:
  - {call: web api, app: {status: [429]}, expect: attempts=2}
  - {call: web admin, app: {status: [500], headers: {x-again: '1'}}, expect: attempts=2}
  - {call: web audit, headers: {x-safe: 'true'}, app: *always, expect: attempts=2}
  keeps:
  - {call: web api POST /, app: {status: [429]}, expect: attempts=1}
  - {call: web admin, app: *always, expect: attempts=1}
  - {call: web audit, app: *always, expect: attempts=1}

- name: undelivered requests are retried whatever the conditions
  policies:
  - type: MeshRetry
    spec:
      targetRef: {kind: MeshService, name: batch}
      to: [{targetRef: {kind: Mesh}, default: {http: {numRetries: 3, retryOn: ['429', HttpMethodGet]}}}]
  changes:
  - {call: batch admin, app: {status: [429]}, expect: attempts=4}
  keeps:
  - {call: batch upload POST /, times: 4, expect: status=200 attempts=1}

- name: perTryTimeout and rateLimitedBackOff time the attempts
  policies:
  - type: MeshRetry
    spec:
      to:
      - {targetRef: *api, default: {http: {numRetries: 3, perTryTimeout: 500ms}}}
      - targetRef: *admin
        default:
          http:
            retryOn: ['429']
            backOff: {maxInterval: 100ms}
            rateLimitedBackOff: {resetHeaders: [{name: retry-after, format: Seconds}]}
  changes:
  - {call: web api, app: {delay: [1200, 0]}, expect: status=200 attempts=2}
  - {call: web admin, app: {status: [429, 200], headers: {retry-after: '1'}}, expect: status=200 attempts=2 slow=true}

- name: hostSelection omits hosts by tag
  given:
  - type: MeshRetry
    name: wide
    spec: {to: [{targetRef: *audit, default: {http: {numRetries: 2, retryOn: [5xx], hostSelection: [{predicate: OmitHostsWithTags, tags: {version: v2}}]}}}]}
  policies:
  - type: MeshRetry
    spec:
      to:
      - targetRef: *audit
        default: {http: {hostSelection: [{predicate: OmitHostsWithTags, tags: {version: v1}}], hostSelectionMaxAttempts: 10}}
  changes:
  - {call: web audit, times: 6, app: *twice, expect: status=200 version=v2 attempts=3}

- name: maxConnectAttempt limits TCP connection attempts
  given:
  - {type: MeshTimeout, spec: {to: [{targetRef: &silent {kind: MeshService, name: silent}, default: {connectionTimeout: 20ms}}]}}
  policies:
  - {type: MeshRetry, spec: {targetRef: *web, to: [{targetRef: *silent, default: {tcp: {maxConnectAttempt: 2}}}]}}
  - type: Retry
    sources: [{match: {kuma.io/service: batch}}]
    destinations: [{match: {kuma.io/service: silent}}]
    conf: {tcp: {maxConnectAttempts: 3}}
  changes:
  - {call: web silent, counter: web silent.*upstream_cx_connect_timeout$, expect: status=closed counted=2}
  - {call: batch silent, counter: batch silent.*upstream_cx_connect_timeout$, expect: status=closed counted=3}

- name: targets a route
  given:
  - {type: MeshHTTPRoute, name: safe, spec: {to: [{targetRef: *api, rules: [{matches: [{path: {type: PathPrefix, value: /safe}}], default: {}}]}]}}
  policies:
  - type: MeshRetry
    spec:
      targetRef: *web
      to:
      - {targetRef: {kind: Mesh}, default: {http: {numRetries: 1, retryOn: [5xx]}}}
      - {targetRef: *api, default: {http: {retryOn: ['429']}}}
      - {targetRef: {kind: MeshHTTPRoute, name: safe}, default: {http: {numRetries: 3}}}
  changes:
  - {call: web api /safe, app: *always, expect: attempts=4}
  - {call: web api /other, app: {status: [429]}, expect: attempts=2}
  keeps:
  - {call: web api /safe, app: {status: [429]}, expect: attempts=1}
  - {call: web api /other, app: *always, expect: attempts=1}

- name: legacy Retry applies unless a MeshRetry selects the outbound
  given:
  - {type: MeshRetry, spec: {to: [{targetRef: *audit, default: {http: {numRetries: 1, retryOn: ['429']}}}]}}
  policies:
  - type: Retry
    sources: &from-web [{match: {kuma.io/service: web}}]
    destinations: [{match: {kuma.io/service: '*'}}]
    conf:
      http: {numRetries: 2, retryOn: [all_5xx], retriableMethods: [GET]}
      grpc: {numRetries: 1, retryOn: [resource_exhausted]}
  - type: Retry
    name: best-match
    sources: *from-web
    destinations: [{match: {kuma.io/service: admin}}]
    conf: {http: {numRetries: 1, retriableStatusCodes: [418]}}
  changes:
  - {call: web api, app: *twice, expect: status=200 attempts=3}
  - {call: web rpc, app: {grpc: [8, 0]}, expect: grpc=0 attempts=2}
  - {call: web admin, app: {status: [418]}, expect: attempts=2}
  keeps:
  - {call: web api POST /, app: *always, expect: attempts=1}
  - {call: web admin, app: *always, expect: attempts=1}
  - {call: web audit, app: *always, expect: attempts=1}
  - {call: batch api, app: *always, expect: attempts=1}
