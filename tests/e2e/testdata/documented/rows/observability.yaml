# Each row calls a path of its own, so that it cannot match another row's records.
- manifest: mesh-access-log.yaml
  set: {/spec/rules/0/default/backends/0/file/path: $LAB/billing.log}
  repeat: true
  changes: [{run: 'web get billing.mesh/json; grep "GET /json" billing.log | grep spiffe://default/web', expect: exit=0}]

- manifest: access-logs.md#log-to-a-file
  set: {/spec/to/0/default/backends/0/file/path: $LAB/web.log}
  repeat: true
  changes: [{run: 'web get api.mesh/file; grep "GET /file" web.log', expect: exit=0}]

- manifest: traffic-log.yaml
  given:
  - type: Mesh
    name: default
    mtls: {enabledBackend: ca-1, backends: [{name: ca-1, type: builtin}]}
    logging: {backends: [{name: file, type: file, conf: {path: $LAB/legacy.log}}]}
  repeat: true
  changes: [{run: 'web get api.mesh/legacy; grep "GET /legacy" legacy.log', expect: exit=0}]

- manifest: access-logs.md#send-json-to-a-tcp-collector
  repeat: true
  changes: [{run: 'web get api.mesh/tcp-log; grep /tcp-log received | grep spiffe://default/web', expect: exit=0}]

- manifest: access-logs.md#send-logs-to-opentelemetry
  repeat: true
  changes: [{run: 'web get api.mesh/otlp-log; grep -c "LogsService.*GET /otlp-log 200" received', expect: exit=0}]

- manifest: mesh-trace.yaml
  repeat: true
  changes: [{run: 'web get "api.mesh/example-[1-10]"; grep -c "TraceService.*/example-" received', expect: exit=0}]

- manifest: observability.md#trace-requests
  repeat: true
  changes: [{run: 'web get "api.mesh/guide-[1-10]"; grep -c "TraceService.*/guide-" received', expect: exit=0}]

- manifest: traffic-trace.yaml
  given: [mesh.yaml]
  repeat: true
  changes: [{run: 'web get api.mesh/zipkin-span; grep -c "/api/v2/spans.*/zipkin-span" received', expect: exit=0}]

- name: sampling does not depend on the request ID
  sample: true
  given:
  - type: MeshHTTPRoute
    name: by-id
    spec:
      to:
      - targetRef: {kind: MeshService, name: api}
        rules:
        - matches: [{headers: [{name: x-request-id, type: Prefix, value: req-}]}]
          default: {backendRefs: [{kind: MeshService, name: api-next}]}
  policies:
  - type: MeshTrace
    name: half
    spec:
      default:
        backends: [{type: Zipkin, zipkin: {url: 'http://zipkin.example.com:9411/api/v2/spans'}}]
        sampling: {random: 50}
  before:
  - &routed {call: web api, headers: {x-request-id: req-1}, expect: service=api-next request.x-request-id=req-1}
  changes:
  - &half
    call: web api
    times: 60
    headers: {x-request-id: req-0123456789abcdef0123456789abcdef}
    shares: {request.x-b3-sampled=1: 50, request.x-b3-sampled=0: 50}
  - {<<: *half, headers: {x-request-id: 00000000-0000-4000-8000-000000000000}}
  - {<<: *half, headers: {}}
  keeps:
  - *routed
  - {<<: *routed, expect: status=200 request.x-higuma-request-id=-}

- name: only the first OpenTelemetry span is sampled at random
  sample: true
  policies:
  - type: MeshTrace
    name: half
    spec:
      default:
        backends: [{type: OpenTelemetry, openTelemetry: {endpoint: 'otel.example.com:4317'}}]
        sampling: {random: 50}
  changes:
  - {call: web api, times: 60, shares: {trace-flags=01: 50, trace-flags=00: 50}}
  keeps:
  - call: web api
    times: 20
    headers: {traceparent: 00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01}
    expect: trace-flags=01 request.x-client-trace-id=-
  - call: web api
    times: 20
    headers: {traceparent: 00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-00}
    expect: trace-flags=00
  - call: web api
    times: 20
    headers: {x-client-trace-id: own}
    expect: trace-flags=01 request.x-client-trace-id=own request.x-higuma-client-trace-id=-

- manifest: mesh-metric.yaml
  changes:
  - &scraped {run: 'global-1 get 10.77.1.10:5670/metrics | grep -c "upstream_rq_total.*backend"', expect: exit=0}

- manifest: observability.md#collect-metrics
  repeat: true
  changes:
  - *scraped
  - {run: global-1 grep -c MetricsService received, expect: exit=0}

- manifest: mesh-open-telemetry-backend.yaml
  policies: &uses-backend
  - type: MeshAccessLog
    name: named
    spec:
      to:
      - targetRef: {kind: Mesh}
        default:
          backends:
          - type: OpenTelemetry
            openTelemetry: {backendRef: {kind: MeshOpenTelemetryBackend, labels: {kuma.io/display-name: main}}}
  repeat: true
  changes: [{run: 'web get api.mesh/by-grpc; grep -c "^otel.example.com.*LogsService.*/by-grpc" received', expect: exit=0}]

- manifest: observability.md#name-a-collector-once
  policies: *uses-backend
  repeat: true
  changes: [{run: 'web get api.mesh/by-https; grep -c "^otel.example.com.*/v1/logs.*/by-https" received', expect: exit=0}]
