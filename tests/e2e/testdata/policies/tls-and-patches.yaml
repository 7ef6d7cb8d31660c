# MeshTLS, MeshProxyPatch and ProxyTemplate.
- name: proxies use only TLS 1.3
  policies:
  - {type: MeshTLS, spec: {rules: [{default: {tlsVersion: {min: TLS13}}}]}}
  changes:
  - {call: batch db, counter: batch ^cluster.db.ssl.versions.TLSv1.3$, expect: counted=1}

- name: patches a virtual host
  policies:
  - type: MeshProxyPatch
    spec:
      targetRef: &web {kind: MeshService, name: web}
      default:
        appendModifications:
        - virtualHost: &header
            operation: Patch
            match: {name: admin, origin: outbound}
            value: 'requestHeadersToAdd: [{header: {key: x-patched, value: "yes"}}]'
  changes: &patched
  - {call: web admin, expect: request.x-patched=yes}
  keeps:
  - {call: web audit, expect: request.x-patched=-}
  - {call: batch admin, expect: request.x-patched=-}

- name: so does a ProxyTemplate
  policies:
  - type: ProxyTemplate
    selectors: [{match: {kuma.io/service: web}}]
    conf: {imports: [default-proxy], modifications: [{virtualHost: {<<: *header, operation: patch}}]}
  changes: *patched

- name: a patch has a duration in Go's format
  policies:
  - type: MeshProxyPatch
    spec:
      targetRef: *web
      default:
        appendModifications:
        - virtualHost:
            operation: Patch
            match: {name: admin}
            jsonPatches: [{op: add, path: /routes/0/route/timeout, value: 200ms}]
  changes:
  - {call: web admin, app: {delay: [1200]}, expect: status=504}

- name: a patch that Envoy rejects is skipped
  skipped: true
  policies:
  - type: MeshProxyPatch
    spec:
      targetRef: *web
      default:
        appendModifications:
        - virtualHost: {operation: Patch, match: {name: admin}, value: 'domains: ["*"]'}
        - virtualHost: *header
  problem: Only a single wildcard domain is permitted
  changes: *patched

- name: a patch that doubles its own depth is skipped
  skipped: true
  policies:
  - type: MeshProxyPatch
    spec:
      targetRef: *web
      default:
        appendModifications:
        - virtualHost:
            operation: Patch
            match: {name: admin}
            jsonPatches:
            - {op: add, path: /x, value: {}}
            - {op: copy, from: /x, path: /x/x}
            - {op: copy, from: /x, path: /x/x/x}
            - {op: copy, from: /x, path: /x/x/x/x/x}
            - {op: copy, from: /x, path: /x/x/x/x/x/x/x/x/x}
            - {op: copy, from: /x, path: /x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x}
            - {op: copy, from: /x, path: /x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x}
            - {op: copy, from: /x, path: /x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x/x}
        - virtualHost: *header
  problem: nested more than 64 levels deep
  changes: *patched

- name: a patch is not blamed for another rejection
  policies:
  - type: MeshProxyPatch
    spec:
      targetRef: *web
      default:
        appendModifications:
        - networkFilter:
            operation: Patch
            match: {name: envoy.filters.network.http_connection_manager, origin: outbound}
            jsonPatches: [{op: add, path: /serverName, value: patched}, {op: add, path: /serverHeaderTransformation, value: OVERWRITE}]
  - type: MeshAccessLog
    spec:
      targetRef: *web
      to: [{targetRef: {kind: Mesh}, default: {backends: [{type: File, file: {path: /absent/patched.log}}]}}]
  skipped: true
  problem: /absent/patched.log is skipped
  changes:
  - {call: web admin, expect: response.server=patched}
