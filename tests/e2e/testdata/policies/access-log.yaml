# MeshAccessLog and TrafficLog.
- name: outbound calls go to every backend
  policies:
  - type: MeshAccessLog
    spec:
      targetRef: &web {kind: MeshService, name: web}
      to:
      - targetRef: &api {kind: MeshService, name: api}
        default:
          backends:
          - type: File
            file:
              path: $FILE
              format: {type: Plain, plain: '%KUMA_MESH% %KUMA_ZONE% %KUMA_TRAFFIC_DIRECTION% %KUMA_SOURCE_SERVICE% %KUMA_DESTINATION_SERVICE% %REQ(:PATH)%'}
          - type: File
            file:
              path: $FILE
              format: &json {type: Json, json: [{key: status, value: '%RESPONSE_CODE%'}, {key: user, value: '%REQ(x-user)%'}]}
          - type: OpenTelemetry
            openTelemetry:
              endpoint: $OTLP
              body: '%REQ(:METHOD)% %REQ(:PATH)%'
              attributes: [{key: peer.service, value: '%KUMA_DESTINATION_SERVICE%'}, {key: status, value: '%RESPONSE_CODE%'}]
  warning: closes open connections
  keeps:
  - {call: batch api /other-caller, expect: status=200}
  - {call: web admin /other-service, expect: status=200}
  - {call: web api /a, headers: {x-user: 'a"b'}, app: {status: [201]}, expect: status=201}
  logs:
  - 'file: default east OUTBOUND web api /a'
  - 'file: {"status":201,"user":"a\"b"}'
  - 'otlp: GET /a peer.service=api status=201'

- name: a TCP collector receives plain and JSON lines
  policies:
  - type: MeshAccessLog
    spec:
      targetRef: *web
      to:
      - {targetRef: *api, default: {backends: [{type: Tcp, tcp: {address: $TCP, format: *json}}]}}
      - targetRef: &db {kind: MeshService, name: db}
        default: {backends: [{type: Tcp, tcp: {address: $TCP, format: {type: Plain, plain: '%KUMA_DESTINATION_SERVICE% %BYTES_RECEIVED%'}}}]}
  keeps:
  - {call: web api, headers: {x-user: 'a"b'}, expect: status=200}
  - {call: web db, expect: service=db}
  logs: ['tcp: {"status":200,"user":"a\"b"}', 'tcp: db 4']

- name: HTTP and TCP have default formats
  policies:
  - {type: MeshAccessLog, spec: {targetRef: *web, to: [{targetRef: {kind: Mesh}, default: {backends: [{type: File, file: {path: $FILE}}]}}]}}
  keeps:
  - {call: web admin /a, headers: {user-agent: probe}, expect: status=200}
  - {call: web db, expect: service=db}
  logs:
  - 'file: [*] default "GET /a HTTP/1.1" 200 - * "probe" * "service.test" "web" "admin" *'
  - 'file: [*] - default *(web)->*(db) took *'

- name: a narrower policy replaces the backends
  policies:
  - type: MeshAccessLog
    name: wide
    spec:
      to:
      - targetRef: *api
        default: &calls {backends: [{type: File, file: {path: $FILE, format: {type: Plain, plain: '%KUMA_SOURCE_SERVICE% %REQ(:PATH)%'}}}]}
      - {targetRef: &admin {kind: MeshService, name: admin}, default: *calls}
  - {type: MeshAccessLog, name: narrow, spec: {targetRef: *web, to: [{targetRef: *api, default: {backends: []}}]}}
  keeps:
  - {call: web api /api, expect: status=200}
  - {call: web admin /admin, app: {delay: [100]}, expect: status=200}
  - {call: batch api /api, expect: status=200}
  logs: ['file: web /admin', 'file: batch /api']

- name: targets a route
  given:
  - {type: MeshHTTPRoute, name: a, spec: {to: [{targetRef: *api, rules: [{matches: [{path: {type: PathPrefix, value: /a}}], default: {}}]}]}}
  policies:
  - type: MeshAccessLog
    spec:
      to:
      - {targetRef: *api, default: *calls}
      - targetRef: {kind: MeshHTTPRoute, name: a}
        default: {backends: [{type: File, file: {path: $FILE, format: {type: Plain, plain: 'route %REQ(:PATH)%'}}}]}
  keeps:
  - {call: web api /a, expect: status=200}
  - {call: web api /b, expect: status=200}
  logs: ['file: route /a', 'file: web /b']

- name: inbound rules match the caller
  policies:
  - type: MeshAccessLog
    spec:
      targetRef: *admin
      rules:
      - default:
          backends: [{type: File, file: {path: $FILE, format: {type: Plain, plain: '%KUMA_TRAFFIC_DIRECTION% %KUMA_DESTINATION_SERVICE% %REQ(:PATH)%'}}}]
      - matches: [{spiffeID: {type: Exact, value: 'spiffe://default/batch'}}]
        default: {backends: [{type: File, file: {path: $FILE, format: {type: Plain, plain: 'matched %REQ(:PATH)%'}}}]}
  repeat: true
  keeps:
  - {call: web admin /web, expect: status=200}
  - {call: batch admin /batch, expect: status=200}
  - {call: batch audit /other-inbound, expect: status=200}
  logs: ['file: INBOUND admin /web', 'file: INBOUND admin /batch', 'file: matched /batch']

- name: legacy TrafficLog uses the backends of the Mesh
  given:
  - type: Mesh
    name: default
    mtls: {enabledBackend: ca-1, backends: [{name: ca-1, type: builtin}]}
    logging:
      defaultBackend: file
      backends:
      - {name: file, type: file, format: 'legacy %KUMA_DESTINATION_SERVICE%', conf: {path: $FILE}}
      - {name: collector, type: tcp, format: 'legacy %REQ(:PATH)%', conf: {address: $TCP}}
  - {type: MeshAccessLog, spec: {to: [{targetRef: {kind: MeshService, name: audit}, default: {backends: []}}]}}
  policies:
  - {type: TrafficLog, sources: &from-web [{match: {kuma.io/service: web}}], destinations: [{match: {kuma.io/service: '*'}}]}
  - {type: TrafficLog, name: admin, sources: *from-web, destinations: [{match: {kuma.io/service: admin}}], conf: {backend: collector}}
  keeps:
  - {call: web api, expect: status=200}
  - {call: web admin /a, expect: status=200}
  - {call: web audit, expect: status=200}
  - {call: batch api, expect: status=200}
  logs: ['file: legacy api', 'tcp: legacy /a']

- name: rejects a format that Envoy would reject
  policies:
  - type: MeshAccessLog
    spec: {to: [{targetRef: *api, default: {backends: [{type: File, file: {path: /dev/null, format: {type: Plain, plain: '%STATUS%'}}}]}}]}
  error: format.plain
