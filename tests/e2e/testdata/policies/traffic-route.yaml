# TrafficRoute.
- name: the first matching HTTP rule wins
  policies:
  - type: TrafficRoute
    sources: &from-web [{match: {kuma.io/service: web}}]
    destinations: &to-api [{match: {kuma.io/service: api}}]
    conf:
      http:
      - {match: {path: {prefix: /api}}, destination: {kuma.io/service: admin}}
      - {match: {path: {exact: /api/b}}, destination: {kuma.io/service: audit}}
      - match: {method: {exact: POST}, headers: {x-user: {regex: 'a.+'}}}
        destination: {kuma.io/service: api, version: v2, track: canary}
      - match: {path: {regex: '/split/[0-9]'}}
        split:
        - {weight: 1, destination: {kuma.io/service: admin}}
        - {weight: 1, destination: {kuma.io/service: api, track: canary}}
      destination: {kuma.io/service: api, version: v1}
  changes:
  - {call: web api /api/b, expect: instance=admin}
  - {call: web api /apix, expect: instance=admin}
  - {call: web api POST /, headers: {x-user: ann}, times: 8, expect: instance=api-canary}
  - {call: web api GET /, headers: {x-user: ann}, times: 12, expect: instance=api-v1}
  - {call: web api /split/1, times: 40, shares: {instance=admin: 50, instance=api-canary: 50}}
  - {call: web api /x/../api, expect: status=400}
  keeps:
  - {call: batch api /api, expect: service=api}

- name: HTTP rules modify requests and responses
  policies:
  - type: TrafficRoute
    sources: *from-web
    destinations: *to-api
    conf:
      http:
      - match: {path: {prefix: /old}}
        modify:
          path: {rewritePrefix: /new}
          host: {value: inner.test}
          requestHeaders: {add: [{name: x-a, value: new}, {name: x-b, value: new, append: true}], remove: [{name: x-c}]}
          responseHeaders: {add: [{name: x-d, value: new}], remove: [{name: x-e}]}
        destination: &api {kuma.io/service: api}
      - match: {path: {prefix: /tenants/}}
        modify:
          path: {regex: {pattern: '^/tenants/(\w+)/(.*)$', substitution: '/\2'}}
          host: {fromPath: {pattern: '^/tenants/(\w+)/.*$', substitution: '\1.test'}}
        destination: *api
      destination: *api
  changes:
  - call: web api /old/a
    headers: {x-a: old, x-b: old, x-c: old}
    app: {headers: {x-e: old}}
    expect: path=/new/a host=inner.test request.x-a=new request.x-b=old,new request.x-c=- response.x-d=new response.x-e=-
  - {call: web api /tenants/acme/a, expect: path=/a host=acme.test}

- name: loadBalancer replaces round robin
  policies:
  - type: TrafficRoute
    sources: *from-web
    destinations: &to-audit [{match: {kuma.io/service: audit}}]
    conf: {loadBalancer: {random: {}}, destination: &audit {kuma.io/service: audit}}
  - type: TrafficRoute
    name: ring-hash
    sources: [{match: {kuma.io/service: batch}}]
    destinations: *to-audit
    conf: {loadBalancer: {ringHash: {hashFunction: MURMUR_HASH_2, minRingSize: 2048}}, destination: *audit}
  changes:
  - {call: web audit, times: 60, shares: &random {status=200 repeat=true: 50, status=200 repeat=false: 50}}
  - {call: batch audit, times: 60, shares: *random}
