# Starting points for the kinds whose valid documents cannot be derived from their schemas alone.
type: Mesh
name: default
meshServices: {mode: Everywhere}
mtls: {enabledBackend: ca, backends: [{name: ca, type: builtin}]}
logging:
  defaultBackend: file
  backends:
  - {name: file, type: file, format: "%DURATION%", conf: {path: /dev/null}}
  - {name: tcp, type: tcp, conf: {address: "logs:5140"}}
tracing:
  defaultBackend: zipkin
  backends: [{name: zipkin, type: zipkin, conf: {url: "http://otel:9411/api/v2/spans"}}]
---
type: Zone
name: north
meshes: [default, other]
---
type: Secret
name: seed
data: YQ==
---
type: Dataplane
name: seed
networking:
  address: 10.2.0.1
  inbound: [{port: 80, tags: {kuma.io/service: own_evil_svc_80, kuma.io/protocol: http, version: v1}}]
  outbound: [{port: 9000, tags: {kuma.io/service: api}}]
---
type: ZoneIngress
name: seed
networking: {address: 10.1.0.2, port: 10001, advertisedAddress: 198.51.100.1, advertisedPort: 10001}
availableServices:
- {mesh: default, instances: 1, tags: {kuma.io/service: far}}
---
type: ZoneIngress
name: seed
networking: {address: 10.1.0.2, port: 10001, advertisedAddress: 198.51.100.1, advertisedPort: 10001}
availableServices:
- {mesh: default, instances: 1, ports: [80], callers: [api], tags: {kuma.io/service: api, version: v1}}
- {mesh: other, instances: 1, tags: {kuma.io/service: api}}
---
type: ZoneEgress
name: seed
networking: {address: 198.51.100.1, port: 10002}
---
type: MeshService
name: seed
spec:
  selector: {dataplaneTags: {version: v1}}
  ports: [{name: http, port: 80, targetPort: 80, appProtocol: http}]
  identities: [{type: ServiceTag, value: far}]
  state: Available
---
type: MeshMultiZoneService
name: seed
spec:
  selector: {meshService: {matchLabels: {kuma.io/mesh: default}}}
  ports: [{name: http, port: 80, appProtocol: http}]
---
type: MeshExternalService
name: seed
spec:
  match: {port: 80, protocol: http}
  endpoints: [{address: server.example.com, port: 443}]
---
type: ExternalService
name: seed
tags: {kuma.io/service: partner, kuma.io/protocol: http}
networking: {address: "server.example.com:443"}
---
type: HostnameGenerator
name: seed
spec:
  selector: {meshService: {}}
  template: "{{ .DisplayName }}.example.internal"
---
type: VirtualOutbound
name: seed
selectors: [{match: {kuma.io/service: "*"}}]
conf:
  host: "{{.version}}.{{.service}}.mesh"
  port: "80"
  parameters: [{name: service, tagKey: kuma.io/service}, {name: version}]
---
type: MeshIdentity
name: seed
spec:
  selector: {dataplane: {}}
  provider: {type: Bundled, bundled: {autogenerate: {enabled: true}, insecureAllowSelfSigned: true}}
---
type: MeshOpenTelemetryBackend
name: seed
spec: {protocol: http, endpoint: {address: otel, port: 4318}}
---
type: MeshProxyPatch
name: seed
spec:
  default:
    appendModifications: [{cluster: {operation: Patch, jsonPatches: []}}]
---
type: ProxyTemplate
name: seed
selectors: [{match: {kuma.io/service: "*"}}]
conf:
  imports: [default-proxy]
  modifications: [{listener: {operation: patch, jsonPatches: []}}]
---
type: MeshTrust
mesh: default
name: partner
spec:
  trustDomain: partner.example.com
  caBundles:
  - type: Pem
    pem:
      value: |
        -----BEGIN CERTIFICATE-----
        MIIBlDCCATmgAwIBAgIUdpHlemnaLF8yuPlfOtr+vynxU+IwCgYIKoZIzj0EAwIw
        HjEcMBoGA1UEAwwTcGFydG5lci5leGFtcGxlLmNvbTAgFw0yNjEyMjYwNjI5MTFa
        GA8yMTI2MTIwMjA2MjkxMVowHjEcMBoGA1UEAwwTcGFydG5lci5leGFtcGxlLmNv
        bTBZMBMGByqGSM49AgEGCCqGSM49AwEHA0IABIyIpXumz4+9BoJVDIBIJKICpiFg
        YPcD6iMWsxVUq0HRAw9krYoBGCWkhKB0tF2jCGXVpgtpNsLCV37vR1F+nf6jUzBR
        MB0GA1UdDgQWBBRmTQOrKznJanMugGUDSD+hAnvAvjAfBgNVHSMEGDAWgBRmTQOr
        KznJanMugGUDSD+hAnvAvjAPBgNVHRMBAf8EBTADAQH/MAoGCCqGSM49BAMCA0kA
        MEYCIQCQ4o3iXuUqQwf27UCdTPp3ocHV1s0iOE7tOVewuylBbgIhAKaYa9I5/06B
        hTcnn1V3k/8KNr1NIVIN9fshq3cgS+wJ
        -----END CERTIFICATE-----
