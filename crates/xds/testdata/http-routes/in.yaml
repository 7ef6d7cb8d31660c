type: Mesh
name: default
mtls: {enabledBackend: ca, backends: [{name: ca, type: builtin}]}
---
type: MeshHTTPRoute
name: api
mesh: default
spec:
  to:
  - targetRef: {kind: MeshService, name: api}
    rules:
    - matches: [{path: {type: PathPrefix, value: /v1}, headers: [{name: x-canary, value: "true"}]}]
      default:
        filters:
        - {type: URLRewrite, urlRewrite: {path: {type: ReplacePrefixMatch, replacePrefixMatch: /v2}}}
        - {type: RequestHeaderModifier, requestHeaderModifier: {set: [{name: x-share, value: 10%}]}}
        - {type: RequestMirror, requestMirror: {percentage: "0.5", backendRef: {kind: MeshService, name: api}}}
        backendRefs:
        - {kind: MeshServiceSubset, name: api, tags: {version: v2}, weight: 9}
        - {kind: MeshService, name: absent}
    - matches: [{path: {type: Exact, value: /old}, method: GET}]
      default:
        filters: [{type: RequestRedirect, requestRedirect: {hostname: example.com, statusCode: 301}}]
---
type: Dataplane
name: web-1
mesh: default
networking:
  address: 10.0.0.1
  inbound: [{port: 8080, servicePort: 8081, tags: {kuma.io/service: web}}]
  outbound:
  - {port: 9001, tags: {kuma.io/service: api}}
---
type: ZoneIngress
name: west-1
zone: west
networking: {address: 10.9.0.1, port: 10001, advertisedAddress: 192.168.1.1, advertisedPort: 10001}
availableServices:
- {mesh: default, instances: 1, tags: {kuma.io/service: api, kuma.io/protocol: http, version: v2}}
