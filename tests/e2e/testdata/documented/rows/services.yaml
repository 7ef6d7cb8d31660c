# A zone allocates the VIP of a new name in a write of its own, which `apply --wait` does not cover.
- manifest: mesh-service.yaml
  zone: east
  repeat: true
  changes: [{run: web instance backend-v2.svc.mesh.local, times: 4, expect: output=backend-v2}]

- manifest: virtual-outbound.yaml
  repeat: true
  changes: [{run: web instance v2.backend.mesh, times: 4, expect: output=backend-v2}]

# Generated MeshServices outlast their row, so this one comes before the others that generate them.
- manifest: services.md#generate-meshservices
  within:
    resource: &mesh {type: Mesh, name: default, mtls: {enabledBackend: ca-1, backends: [{name: ca-1, type: builtin}]}}
  repeat: true
  changes: [&west {run: 'web instance billing.svc.west.mesh.local:8080', expect: output=billing-west}]

- manifest: hostname-generator.yaml
  given: [&generated {<<: *mesh, meshServices: {mode: Everywhere}}]
  before: [*west]
  repeat: true
  changes: [{run: 'web instance billing.west.example.internal:8080', expect: output=billing-west}]

- manifest: mesh-multi-zone-service.yaml
  given: [*generated]
  before: [{run: 'web status backend.svc.mesh.local:8080', expect: output=200}]
  repeat: true
  changes: [{run: 'web status backend.mzsvc.mesh.local:8080', expect: output=200}]

- manifest: services.md#use-them-in-policies
  within: {at: /spec, resource: {type: MeshHTTPRoute, name: billing, spec: {}}}
  given:
  - *generated
  - type: MeshMultiZoneService
    name: billing
    spec:
      selector: {meshService: {matchLabels: {kuma.io/display-name: billing}}}
      ports: [{port: 8080, appProtocol: http}]
  setup:
  - |
    remote-east higuma apply --yes --wait -f - <<END
    type: MeshService
    name: billing
    spec: {selector: {dataplaneTags: {kuma.io/service: billing}}, ports: [{name: http, port: 8080, appProtocol: http}]}
    END
  before: [*west]
  repeat: true
  changes: [{run: 'web instance "billing.svc.mesh.local:8080/[1-30]" | sort -u', expect: 'output=billing-a,billing-west'}]
  cleanup: [remote-east higuma delete meshservice billing --yes]
