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

- name: a patch that Envoy rejects is skipped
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
