# MeshTimeout and Timeout.
- name: requestTimeout and streamIdleTimeout limit requests
  policies:
  - type: MeshTimeout
    spec:
      targetRef: &web {kind: MeshService, name: web}
      to:
      - {targetRef: &api {kind: MeshService, name: api}, default: &short {http: {requestTimeout: 200ms}}}
      - {targetRef: {kind: MeshService, name: rpc}, default: *short}
      - {targetRef: &admin {kind: MeshService, name: admin}, default: {http: {requestTimeout: 0s, streamIdleTimeout: 600ms}}}
      - {targetRef: &audit {kind: MeshService, name: audit}, default: {http: {maxStreamDuration: 500ms}}}
  changes:
  - {call: web api, app: &slow {delay: [1200]}, expect: status=504 attempts=1}
  - {call: web api, app: &trickle {pauses: [100, 100, 100, 100, 100, 100, 100, 100, 100, 100, 100, 100]}, expect: body=cut}
  - {call: web rpc, app: *slow, expect: instance=-}
  - {call: web admin, app: {pauses: [1400]}, expect: body=cut}
  - {call: web audit, app: *trickle, expect: body=cut}
  keeps:
  - {call: web admin, app: *trickle, expect: status=200 body=complete}
  - {call: batch api, app: *slow, expect: status=200}

- name: connections time out
  policies:
  - type: MeshTimeout
    spec:
      targetRef: *web
      to:
      - {targetRef: {kind: MeshService, name: db}, default: {idleTimeout: 400ms}}
      - {targetRef: {kind: MeshService, name: silent}, default: {connectionTimeout: 20ms}}
      - {targetRef: *api, default: {http: {requestHeadersTimeout: 200ms, requestTimeout: 1m}}}
  changes:
  - {call: web db, idle: 1200, expect: then=closed}
  - {call: web silent, deadline: 2000, expect: status=closed}
  - {call: web api, raw: "GET / HTTP/1.1\r\n", deadline: 2000, expect: status=408}
  keeps:
  - {call: batch db, idle: 1200, expect: then=open}

- name: the selected proxy outranks the destination
  given:
  - {type: MeshTimeout, name: a, spec: {to: [{targetRef: *api, default: *short}]}}
  policies:
  - {type: MeshTimeout, name: z, spec: {targetRef: *web, to: [{targetRef: {kind: Mesh}, default: {http: {requestTimeout: 0s}}}]}}
  changes:
  - {call: web api, app: *slow, expect: status=200}
  keeps:
  - {call: batch api, app: *slow, expect: status=504}

- name: inbound rules match the caller
  policies:
  - type: MeshTimeout
    spec:
      targetRef: *admin
      rules:
      - {matches: [{spiffeID: {type: Exact, value: 'spiffe://default/batch'}}], default: {http: {requestTimeout: 1m}}}
      - {default: *short}
  - type: MeshTimeout
    name: prefixes
    spec:
      targetRef: *audit
      rules:
      - {matches: [{spiffeID: {type: Prefix, value: 'spiffe://default/web'}}], default: *short}
      - {matches: [{spiffeID: {type: Prefix, value: 'spiffe://default/bat'}}], default: *short}
  changes:
  - {call: web admin, app: *slow, expect: status=504 attempts=1}
  - {call: web audit, app: *slow, expect: status=504}
  keeps:
  - {call: batch admin, app: *slow, expect: status=200}
  - {call: batch audit, app: *slow, expect: status=200}

- name: targets a route
  given:
  - {type: MeshHTTPRoute, name: api, spec: {to: [{targetRef: *api, rules: &rules [{matches: [{path: {type: PathPrefix, value: /a}}], default: {}}]}]}}
  - {type: MeshHTTPRoute, name: admin, spec: {targetRef: *web, to: [{targetRef: *admin, rules: *rules}]}}
  - {type: MeshHTTPRoute, name: audit, spec: {to: [{targetRef: *audit, rules: *rules}]}}
  policies:
  - {type: MeshTimeout, name: to, spec: {to: [{targetRef: {kind: MeshHTTPRoute, name: api}, default: *short}]}}
  - {type: MeshTimeout, name: top, spec: {targetRef: {kind: MeshHTTPRoute, name: admin}, to: [{targetRef: {kind: Mesh}, default: *short}]}}
  - {type: MeshTimeout, name: service, spec: {to: [{targetRef: *audit, default: *short}]}}
  - type: MeshTimeout
    name: inherits
    spec: {targetRef: {kind: MeshHTTPRoute, name: audit}, to: [{targetRef: {kind: Mesh}, default: {http: {streamIdleTimeout: 1m}}}]}
  changes:
  - {call: web api /a/b, app: *slow, expect: status=504}
  - {call: web admin /a, app: *slow, expect: status=504}
  - {call: web audit /a, app: *slow, expect: status=504}
  keeps:
  - {call: web api /b, app: *slow, expect: status=200}
  - {call: web admin /b, app: *slow, expect: status=200}
  - {call: batch admin /a, app: *slow, expect: status=200}

- name: legacy Timeout applies unless a MeshTimeout selects the outbound
  given:
  - {type: MeshTimeout, spec: {to: [{targetRef: *audit, default: {connectionTimeout: 3s}}]}}
  policies:
  - type: Timeout
    sources: &from-web [{match: {kuma.io/service: web}}]
    destinations: [{match: {kuma.io/service: '*'}}]
    conf: {connectTimeout: 5s, tcp: {idleTimeout: 400ms}, http: {requestTimeout: 200ms}}
  - {type: Timeout, name: best-match, sources: *from-web, destinations: [{match: {kuma.io/service: admin}}], conf: {connectTimeout: 5s}}
  changes:
  - {call: web api, app: *slow, expect: status=504}
  - {call: web db, idle: 1200, expect: then=closed}
  keeps:
  - {call: web admin, app: *slow, expect: status=200}
  - {call: web audit, app: *slow, expect: status=200}
  - {call: batch api, app: *slow, expect: status=200}

- name: rejects an SNI match
  policies:
  - {type: MeshTimeout, spec: {rules: [{matches: [{sni: {type: Exact, value: api.test}}], default: *short}]}}
  error: matches[0].sni
