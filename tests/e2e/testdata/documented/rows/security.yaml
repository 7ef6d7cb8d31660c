- manifest: mesh.yaml
  setup: ['global-1 higuma apply --yes --disable-mtls --wait -f - <<<"{type: Mesh, name: default}"']
  before: [{run: 'global-1 status 10.77.1.11:8080', expect: output=200}]
  changes:
  - {run: 'global-1 status 10.77.1.11:8080', expect: output=000}
  - {run: 'global-1 get 10.77.1.11:5670/metrics | grep -c envoy_server_live', expect: exit=0}
  keeps: [{call: web billing, expect: status=200}]

- manifest: mesh-traffic-permission.yaml
  changes: [{call: batch billing, expect: status=403}]
  keeps: [{call: web billing, expect: status=200}]

- manifest: traffic-permission.yaml
  given:
  - &deny-all
    type: TrafficPermission
    name: allow-all
    sources: [{match: {kuma.io/service: nobody}}]
    destinations: [{match: {kuma.io/service: nobody}}]
  changes: [{call: web backend, expect: status=200}]

- &allows-web
  manifest: policies.md#allow-calls
  given: [*deny-all]
  changes: [{call: web api, expect: status=200}]
  keeps: [{call: batch api, expect: status=403}]

- {<<: *allows-web, manifest: policies.md#allow-calls/2}

- manifest: zone-policies.md#limit-a-policy-to-a-namespace
  zone: east
  given: [*deny-all]
  changes: [{call: web cart, raw: &request "GET / HTTP/1.1\r\nhost: cart\r\n\r\n", expect: status=200}]
  keeps:
  - {call: batch cart, raw: *request, expect: status=403}
  - {call: web backend, expect: status=403}

- manifest: mesh-tls.yaml
  changes: [{call: web redis, counter: web ^cluster.redis.ssl.versions.TLSv1.3$, expect: service=redis counted=1}]

- manifest: mtls.md#enable-mtls
  repeat: true
  changes: [{run: 'store get "127.0.0.1:10001/?headers" | grep URI=spiffe://shop/store', expect: exit=0}]
  keeps: [{run: 'global-1 status 10.77.1.17:8000', expect: output=200}]

- manifest: mtls.md#use-your-own-ca
  script: true
  repeat: true
  changes: [&own-ca {run: 'global-1 status --insecure --cert shop-client.pem https://10.77.1.17:8000', expect: output=200}]

- manifest: secret.yaml
  set: {/data: $CA_KEY, /mesh: shop}
  policies:
  - {type: Secret, mesh: shop, name: corporate-ca-cert, data: $CA_CERT}
  - type: Mesh
    name: shop
    mtls:
      enabledBackend: corporate
      backends:
      - &corporate {name: corporate, type: provided, conf: {cert: {secret: corporate-ca-cert}, key: {secret: corporate-ca-key}}}
  changes: [*own-ca]

- &presents-id
  manifest: mesh-identity.yaml
  repeat: true
  changes:
  - {run: 'web get "cart.mesh/?headers" | grep URI=spiffe://default.east.mesh.local/workload/web', expect: exit=0}

# This step must change no response. Inbounds list the identity's CA in their handshake, and its key is not readable.
- manifest: identity.md#move-a-mesh-to-a-meshidentity
  changes:
  - run: |
      global-1
      openssl s_client -connect 10.77.1.11:8080 </dev/null | sed -n '/^Acceptable client/,/^Requested/p' | grep -c CN
    expect: output=2
  keeps: [{call: web billing, expect: status=200}]

- <<: *presents-id
  manifest: identity.md#move-a-mesh-to-a-meshidentity/2
  given: [identity.md#move-a-mesh-to-a-meshidentity]

- manifest: identity.md#move-a-mesh-to-a-meshidentity/3
  given:
  - {type: Secret, name: corporate-ca-cert, data: $CA_CERT}
  - {type: Secret, name: corporate-ca-key, data: $CA_KEY}
  - type: Mesh
    name: default
    labels: {mtls.higuma.io/shared-ca: 'true'} # Earlier rows give the same CA to the mesh shop.
    mtls: {enabledBackend: ca-1, backends: [{name: ca-1, type: builtin}, *corporate]}
  - mesh-identity.yaml
  before:
  - &old-ca {run: 'global-1 status --insecure --cert default-client.pem https://10.77.1.11:8080', expect: output=200}
  changes: [{<<: *old-ca, expect: output=000}]
  keeps: [{call: web billing, expect: status=200}]

- manifest: identity.md#use-the-ids-in-permissions
  given: [*deny-all, mesh-identity.yaml]
  repeat: true
  changes: [{call: web billing, times: 6, expect: status=200}]
  keeps: [{call: batch billing, expect: status=403}]

- &trusts-partner
  manifest: mesh-trust.yaml
  set: {/spec/caBundles/0/pem/value: $CA_PEM}
  given: [identity.md#use-the-ids-in-permissions]
  changes: [{run: 'global-1 status --insecure --cert partner.pem https://10.77.1.11:8080', expect: output=200}]

- {<<: *trusts-partner, manifest: identity.md#accept-callers-from-another-trust-domain}
