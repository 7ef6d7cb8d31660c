# MeshHTTPRoute. See tests/e2e/policies/row.rs for the format, and mesh.rs next to it for the services.
- name: prefix matches whole segments
  policies:
  - type: MeshHTTPRoute
    spec:
      targetRef: &web {kind: MeshService, name: web}
      to:
      - targetRef: &api {kind: MeshService, name: api}
        rules:
        - matches: [{path: {type: PathPrefix, value: /api}}]
          default: &to-canary {backendRefs: [&canary {kind: MeshServiceSubset, name: api, tags: {track: canary}}]}
  changes:
  - {call: web api /api, times: 8, expect: instance=api-canary}
  - {call: 'web api /api?q=1', times: 8, expect: instance=api-canary}
  - {call: web api /api/x, times: 8, expect: instance=api-canary}
  keeps:
  - {call: web api /apix, times: 40, shares: &unrouted {version=v1: 50, version=v2: 50}}
  - {call: batch api /api, times: 40, shares: *unrouted}

- name: header selects a subset with two tags in another zone
  policies:
  - type: MeshHTTPRoute
    spec:
      to:
      - targetRef: *api
        rules:
        - matches: &all [{path: {type: PathPrefix, value: /}}]
          default: &to-v1 {backendRefs: [&v1 {kind: MeshServiceSubset, name: api, tags: {version: v1}}]}
        - matches: [{path: {type: PathPrefix, value: /}, headers: [{name: x-track, value: stable}]}]
          default: &to-v2 {backendRefs: [{kind: MeshServiceSubset, name: api, tags: {version: v2, track: stable}}]}
        - matches: [{path: {type: PathPrefix, value: /}, headers: [{name: x-track, value: canary}]}]
          default: {backendRefs: [{kind: MeshServiceSubset, name: api, tags: {version: v2, track: canary}}]}
  changes:
  - {call: web api, times: 12, expect: instance=api-v1}
  - {call: web api, headers: {x-track: stable}, times: 12, expect: instance=api-v2}
  - {call: web api, headers: {x-track: canary}, times: 12, expect: instance=api-canary}

- name: the more specific rule wins in either order
  policies:
  - type: MeshHTTPRoute
    spec:
      to:
      - targetRef: *api
        rules:
        - {matches: [{path: {type: PathPrefix, value: /a}}], default: *to-v1}
        - {matches: [{path: {type: PathPrefix, value: /a/b}}], default: *to-v2}
        - {matches: [{path: {type: Exact, value: /a/b}}], default: *to-canary}
        - {matches: [{path: {type: Exact, value: /z/b}}], default: *to-canary}
        - {matches: [{path: {type: PathPrefix, value: /z/b}}], default: *to-v2}
        - {matches: [{path: {type: PathPrefix, value: /z}}], default: *to-v1}
  changes:
  - {call: web api /a/x, times: 8, expect: instance=api-v1}
  - {call: web api /a/b/c, times: 8, expect: instance=api-v2}
  - {call: web api /a/b, times: 8, expect: instance=api-canary}
  - {call: web api /z/x, times: 8, expect: instance=api-v1}
  - {call: web api /z/b/c, times: 8, expect: instance=api-v2}
  - {call: web api /z/b, times: 8, expect: instance=api-canary}

- name: methods, queries, headers and regular expressions match
  policies:
  - type: MeshHTTPRoute
    spec:
      to:
      - targetRef: *api
        rules:
        - matches:
          - {method: POST, queryParams: [{type: Exact, name: a, value: '1'}]}
          - {queryParams: [{type: RegularExpression, name: b, value: '[0-9]+'}]}
          - {path: {type: RegularExpression, value: '/users/[0-9]+'}}
          - {headers: [{type: Present, name: x-present}, {type: Absent, name: x-absent}]}
          - {headers: [{type: Prefix, name: x-prefix, value: ab}]}
          - {headers: [{type: RegularExpression, name: x-regex, value: 'a+'}]}
          default: {backendRefs: [&admin {kind: MeshService, name: admin}]}
  changes:
  - {call: 'web api POST /?a=1', expect: instance=admin}
  - {call: 'web api /?b=12', expect: instance=admin}
  - {call: web api /users/7, expect: instance=admin}
  - {call: web api, headers: {x-present: a}, expect: instance=admin}
  - {call: web api, headers: {x-prefix: abc}, expect: instance=admin}
  - {call: web api, headers: {x-regex: aaa}, expect: instance=admin}
  keeps:
  - {call: 'web api GET /?a=1', expect: service=api}
  - {call: 'web api POST /?a=2', expect: service=api}
  - {call: 'web api /?b=1x', expect: service=api}
  - {call: web api /users/7/x, expect: service=api}
  - {call: web api, headers: {x-present: a, x-absent: a}, expect: service=api}
  - {call: web api, headers: {x-prefix: cab, x-regex: aab}, expect: service=api}

- name: weights split requests across zones
  policies:
  - type: MeshHTTPRoute
    spec:
      to:
      - targetRef: *api
        rules:
        - matches: *all
          default:
            backendRefs:
            - {kind: MeshServiceSubset, name: api, tags: {kuma.io/zone: east}, weight: 90}
            - {kind: MeshServiceSubset, name: api, tags: {track: canary}, weight: 10}
            - {kind: MeshService, name: admin, weight: 0}
  changes:
  - {call: web api, times: 500, shares: {instance=api-v1: 90, instance=api-canary: 10}}

- name: routes gRPC by method
  policies:
  - type: MeshHTTPRoute
    spec:
      to:
      - targetRef: {kind: MeshService, name: rpc}
        rules: [{matches: [{path: {type: Exact, value: /Shop/Buy}}], default: {backendRefs: [{kind: MeshService, name: h2}]}}]
  changes:
  - {call: web rpc /Shop/Buy, expect: instance=h2 grpc=0}
  keeps:
  - {call: web rpc /Shop/List, expect: instance=rpc grpc=0}

- name: modifies headers
  policies:
  - type: MeshHTTPRoute
    spec:
      to:
      - targetRef: *api
        rules:
        - matches: *all
          default:
            filters:
            - type: RequestHeaderModifier
              requestHeaderModifier: {set: [{name: x-a, value: 100%}], add: [{name: x-b, value: new}], remove: [x-c]}
            - type: ResponseHeaderModifier
              responseHeaderModifier: {set: [{name: x-d, value: new}], add: [{name: x-e, value: new}], remove: [x-f]}
  changes:
  - call: web api
    headers: {x-a: old, x-b: old, x-c: old}
    expect: status=200 request.x-a=100% request.x-b=old,new request.x-c=-
  - call: web api
    app: {headers: {x-d: old, x-e: old, x-f: old}}
    expect: response.x-d=new response.x-e=old,new response.x-f=-

- name: rewrites paths and hosts
  policies:
  - type: MeshHTTPRoute
    spec:
      to:
      - targetRef: *api
        rules:
        - matches: [{path: {type: PathPrefix, value: /v1}}]
          default: {filters: [{type: URLRewrite, urlRewrite: {path: {type: ReplacePrefixMatch, replacePrefixMatch: /}}}]}
        - matches: [{path: {type: PathPrefix, value: /v2}}]
          default: {filters: [{type: URLRewrite, urlRewrite: {path: &new {type: ReplacePrefixMatch, replacePrefixMatch: /new}}}]}
        - matches: [{path: {type: PathPrefix, value: /v3}}]
          default: {filters: [{type: URLRewrite, urlRewrite: {hostname: inner.test, path: &full {type: ReplaceFullPath, replaceFullPath: /full}}}]}
  changes:
  - {call: web api /v1/a, expect: path=/a}
  - {call: web api /v1, expect: path=/}
  - {call: web api /v1/, expect: path=/}
  - {call: 'web api /v2/a?q=1', expect: 'path=/new/a?q=1 host=service.test'}
  - {call: web api /v2, expect: path=/new}
  - {call: 'web api /v3/a?q=1', expect: 'path=/full?q=1 host=inner.test'}

- name: redirects
  policies:
  - type: MeshHTTPRoute
    spec:
      to:
      - targetRef: *api
        rules:
        - matches: [{path: {type: PathPrefix, value: /a}}]
          default: {filters: [{type: RequestRedirect, requestRedirect: {path: *new}}]}
        - matches: [{path: {type: PathPrefix, value: /b}}]
          default:
            filters:
            - type: RequestRedirect
              requestRedirect: {scheme: https, hostname: other.test, port: 8443, path: *full, statusCode: 308}
  changes:
  - {call: 'web api /a/x?q=1', expect: 'status=302 response.location=http://service.test/new/x?q=1 attempts=0'}
  - {call: web api /b/x, expect: 'status=308 response.location=https://other.test:8443/full attempts=0'}

- name: mirrors to another zone and discards the response
  policies:
  - type: MeshHTTPRoute
    spec:
      to:
      - targetRef: *admin
        rules:
        - matches: [{path: {type: PathPrefix, value: /copy}}]
          default: {filters: [{type: RequestMirror, requestMirror: {backendRef: *canary}}]}
        - matches: [{path: {type: PathPrefix, value: /none}}]
          default: {filters: [{type: RequestMirror, requestMirror: {backendRef: *canary, percentage: 0}}]}
  changes:
  - call: web admin POST /copy
    bytes: 100
    app: {only: api, status: [500]}
    expect: status=200 instance=admin attempts=2 receivers=admin,api-canary
  keeps:
  - {call: web admin /none, times: 20, expect: status=200 attempts=1}

- name: a missing backend fails its share
  policies:
  - type: MeshHTTPRoute
    spec:
      to:
      - targetRef: *api
        rules:
        - {matches: [{path: {type: Exact, value: /missing}}], default: {backendRefs: [&ghost {kind: MeshService, name: ghost}]}}
        - {matches: [{path: {type: Exact, value: /half}}], default: {backendRefs: [*ghost, *v1]}}
        - {matches: [{path: {type: Exact, value: /tcp}}], default: {backendRefs: [{kind: MeshService, name: db}]}}
        - {matches: [{path: {type: Exact, value: /zero}}], default: {backendRefs: [{kind: MeshService, name: api, weight: 0}]}}
        - matches: [{path: {type: Exact, value: /empty}}]
          default: {backendRefs: [{kind: MeshServiceSubset, name: api, tags: {version: v9}}]}
  changes:
  - {call: web api /missing, expect: status=500 attempts=0}
  - {call: web api /half, times: 60, shares: {status=500 attempts=0: 50, instance=api-v1: 50}}
  - {call: web api /tcp, expect: status=500 attempts=0}
  - {call: web api /zero, expect: status=500 attempts=0}
  - {call: web api /empty, expect: status=503 attempts=0}

- name: dot segments cannot bypass a path match
  policies:
  - type: MeshHTTPRoute
    spec: {to: [{targetRef: *api, rules: [{matches: [{path: {type: PathPrefix, value: /public}}], default: *to-v1}]}]}
  changes:
  - {call: web api /public/../private, expect: &rejected status=400 attempts=0}
  - {call: web api /other/../public, expect: *rejected}
  - {call: web api /./public, expect: *rejected}
  - {call: web api /public/%2e%2E/private, expect: *rejected}
  - {call: 'web api /public/..?q=1', expect: *rejected}
  keeps:
  - {call: web api /public/..a/.b/c.., expect: path=/public/..a/.b/c..}
  - {call: 'web api /public?next=/../a', expect: 'path=/public?next=/../a'}
  - {call: web admin /a/../b, expect: path=/a/../b}

- name: rules with equal matches merge
  given:
  - {type: MeshHTTPRoute, name: split, spec: {to: [{targetRef: *api, rules: [{matches: *all, default: *to-canary}]}]}}
  policies:
  - type: MeshHTTPRoute
    spec:
      targetRef: *web
      to:
      - targetRef: *api
        rules:
        - matches: *all
          default: {filters: [{type: RequestHeaderModifier, requestHeaderModifier: {set: [{name: x-from, value: web}]}}]}
  changes:
  - {call: web api, times: 8, expect: instance=api-canary request.x-from=web}
  keeps:
  - {call: batch api, times: 8, expect: instance=api-canary request.x-from=-}

- name: replaces a TrafficRoute for the same outbound
  given:
  - type: TrafficRoute
    sources: [{match: {kuma.io/service: '*'}}]
    destinations: [{match: {kuma.io/service: api}}]
    conf: {destination: {kuma.io/service: admin}}
  policies:
  - type: MeshHTTPRoute
    spec: {targetRef: *web, to: [{targetRef: *api, rules: [{matches: [{path: {type: Exact, value: /a}}], default: *to-v1}]}]}
  changes:
  - {call: web api /a, expect: instance=api-v1}
  - {call: web api /b, expect: service=api}
  keeps:
  - {call: batch api /a, expect: instance=admin}

- name: is skipped and reported for a TCP service
  skipped: true
  policies:
  - type: MeshHTTPRoute
    name: not-http
    spec: {to: [{targetRef: {kind: MeshService, name: db}, rules: [{matches: *all, default: *to-v1}]}]}
  problem: not-http
  keeps:
  - {call: web db, expect: service=db}

- name: rejects a backend resource without a port
  policies:
  - type: MeshHTTPRoute
    spec: {to: [{targetRef: *api, rules: [{matches: *all, default: {backendRefs: [{kind: MeshMultiZoneService, name: api}]}}]}]}
  error: backendRefs[0].port

- name: rejects a regular expression that Envoy would reject
  policies:
  - type: MeshHTTPRoute
    spec: {to: [{targetRef: *api, rules: [{matches: [{path: {type: RegularExpression, value: '/(?=a)'}}], default: *to-v1}]}]}
  error: matches[0].path.value
