- manifest: mesh-external-service.yaml
  sample: true
  repeat: true
  changes: [&example {run: web get example.extsvc.mesh.local, expect: output=example.com}]

- manifest: external-service.yaml
  repeat: true
  changes: [{run: web get example.mesh, expect: output=example.com}]
  keeps: [{run: 'web get https://example.com', expect: output=example.com}]

- manifest: external-services.md#declare-a-service
  given:
  - &cert {type: Secret, name: payments-cert, data: $CLIENT_CERT}
  - &key {type: Secret, name: payments-key, data: $CLIENT_KEY}
  repeat: true
  changes: [&payments {run: web get payments.extsvc.mesh.local, expect: output=api.example.com+certificate}]

- manifest: external-services.md#decide-who-may-call-it
  given: [external-services.md#declare-a-service, *cert, *key]
  before: [*payments]
  changes: [{run: web ! get --fail payments.extsvc.mesh.local, expect: exit=0}]

- name: health checks carry the host that calls carry
  sample: true
  given:
  - type: MeshExternalService
    name: by-name
    spec: {match: &http {port: 80, protocol: http}, endpoints: [{address: checked.example.com, port: 80}]}
  - {type: MeshExternalService, name: by-address, spec: {match: *http, endpoints: [{address: 192.0.2.10, port: 80}]}}
  policies:
  - type: MeshHealthCheck
    name: external
    spec:
      to:
      - targetRef: {kind: MeshExternalService, name: by-name}
        default: &check {healthyPanicThreshold: 0, http: {path: /health}}
      - {targetRef: {kind: MeshExternalService, name: by-address}, default: *check}
  repeat: true
  changes:
  - {run: 'web grep "^$(get by-name.extsvc.mesh.local)/health" received', expect: exit=0}
  - {run: 'web grep "^$(get by-address.extsvc.mesh.local)/health" received', expect: exit=0}

- manifest: zone-egress.yaml
  proxy: egress-east
  given: [mesh-external-service.yaml]
  setup:
  - egress-east ip address add 10.1.0.2/32 dev eth0
  - |
    global-1 higuma apply --yes -f - <<END
    type: Mesh
    name: default
    mtls: {enabledBackend: ca-1, backends: [{name: ca-1, type: builtin}]}
    routing: {zoneEgress: true}
    END
  before: [{run: web status example.extsvc.mesh.local, expect: output=503}]
  repeat: true
  changes: [*example]
  cleanup: [egress-east ip address del 10.1.0.2/32 dev eth0]

- manifest: mesh-passthrough.yaml
  sample: true
  changes: [&other-name {run: 'web status https://other.example.com', expect: output=000}]
  keeps:
  - {run: 'web get https://example.com', expect: output=example.com}
  - {run: 'batch status https://other.example.com', expect: output=200}
  - {run: 'web until grep "10.77.0.1:443 was refused: no MeshPassthrough" logs/web-dp.log; do sleep 0.1; done', expect: exit=0}

- manifest: external-services.md#block-everything-else
  changes:
  - *other-name
  - {run: web greeting 192.0.2.10 3306, expect: output=}
  keeps:
  - {run: 'web status https://api.example.org', expect: output=200}
  - {run: web greeting 192.0.2.10 5432, expect: output=hello}

- name: passthrough matches wildcards, networks and HTTP hosts
  sample: true
  policies:
  - type: MeshPassthrough
    name: all
    spec:
      default:
        appendMatch:
        - {type: Domain, value: '*.example.org', port: 443, protocol: tls}
        - {type: CIDR, value: 192.0.2.0/24, port: 8443, protocol: tls}
        - {type: Domain, value: plain.example.com, port: 80, protocol: http}
        - {type: Domain, value: '*.example.org', port: 4317, protocol: http2}
  changes:
  - *other-name
  - {run: 'web status https://any.example.org:8443', expect: output=000}
  - {run: web status other.example.com, expect: output=503}
  keeps:
  - {run: 'web status https://any.example.org', expect: output=200}
  - {run: 'web status https://192.0.2.10:8443', expect: output=200}
  - {run: web status plain.example.com, expect: output=200}
  - {run: 'web get --header Connection:close plain.example.com', expect: output=plain.example.com exit=0}
  - {run: web get --http1.0 plain.example.com, expect: output=plain.example.com exit=0}
  - {run: 'web status --http2-prior-knowledge any.example.org:4317', expect: output=200}
  - {run: 'web head -c 5000000 /dev/zero | status --data-binary @- https://any.example.org', expect: output=200}

- name: passthrough without a port delays no server that speaks first
  sample: true
  policies:
  - type: MeshPassthrough
    name: all
    spec:
      default:
        appendMatch:
        - {type: Domain, value: api.example.com, protocol: tls}
        - {type: IP, value: 192.0.2.10, port: 3306, protocol: mysql}
  changes: [*other-name]
  keeps:
  - {run: 'web status https://api.example.com:8443', expect: output=200}
  - {run: web greeting greeter.mesh 23307, counter: web downstream_pre_cx_timeout, expect: output=hello counted=0}
  - {run: web greeting 192.0.2.10 3306, counter: web downstream_pre_cx_timeout, expect: output=hello counted=0}
