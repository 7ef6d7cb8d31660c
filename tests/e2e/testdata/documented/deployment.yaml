# The services and hosts that the documentation names. A zone's workloads have consecutive addresses, from 10.77.1.10
# in east and 10.77.2.10 in west, and their upstreams have consecutive ports from 10001. So add new ones at the end.
baseline:
- {type: Mesh, name: default, mtls: {enabledBackend: ca-1, backends: [{name: ca-1, type: builtin}]}}
- {type: TrafficPermission, name: allow-all, sources: &all [{match: {kuma.io/service: '*'}}], destinations: *all}
- {type: Zone, name: west, enabled: true}
- {type: Mesh, name: shop}
- {type: TrafficPermission, mesh: shop, name: allow-all, sources: *all, destinations: *all}

workloads:
- {name: web, zone: east, transparent: true, tags: {rack: a}, upstreams: [backend, billing, api, redis, orders, cart]}
- name: billing
  zone: east
  upstreams: [backend, redis]
  instances:
    8080: {name: billing-a, service: billing, protocol: http, tags: {rack: a}}
    8081: {name: billing-unhealthy, service: billing, protocol: http, tags: {rack: b}}
- {name: batch, zone: east, transparent: true, upstreams: [backend, billing, api, cart]}
- name: servers-east
  zone: east
  instances:
    8080: {name: backend-v2, service: backend, protocol: http, tags: {version: v2}}
    8081: {name: backend-unhealthy, service: backend, protocol: http, tags: {version: v1}}
    8082: {name: api-v1, service: api, protocol: http, tags: {version: v1}}
    8083: {name: api-next, service: api-next, protocol: http}
    6379: {name: redis-east, service: redis, protocol: tcp, tags: {version: v1}}
    3307: {name: greeter, service: greeter, protocol: tcp}
    5432: {name: db, service: db, protocol: http}
- {name: cart, zone: east, tags: {k8s.kuma.io/namespace: shop}}
- {name: web-1, zone: east, spare: true}
- {name: vm, zone: east, spare: true, transparent: true}
- {name: store, zone: east, mesh: shop, upstreams: [store]}
- name: servers-west
  zone: west
  upstreams: [backend]
  instances:
    8080: {name: billing-west, service: billing, protocol: http}
    8082: {name: api-v2, service: api, protocol: http, tags: {version: v2}}
    8084: {name: orders, service: orders, protocol: grpc}
    6379: {name: redis-west, service: redis, protocol: tcp, tags: {version: v2}}

# These listen on 192.0.2.10, and on all names in example.com and example.org.
outside: {80: http, 443: https, 3306: greeting, 4317: http, 5000: lines, 5432: greeting, 8443: https, 9411: http}

setup:
- global-1 ip address add 192.0.2.10/32 dev eth0
- web-1 ip address add 10.1.0.10/32 dev eth0
- |
  global-1
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=outside \
    -addext keyUsage=critical,keyCertSign,cRLSign -keyout ca-key.pem -out ca.pem
  issue server 'DNS:example.com,DNS:*.example.com,DNS:*.example.org,IP:192.0.2.10'
  issue partner URI:spiffe://partner.example.com/reports
  issue default-client URI:spiffe://default/client
  issue shop-client URI:spiffe://shop/client

  mkdir variables
  pwd >variables/LAB
  cp ca.pem variables/CA_PEM
  base64 -w0 ca.pem >variables/CA_CERT
  base64 -w0 ca-key.pem >variables/CA_KEY
  base64 -w0 partner-cert.pem >variables/CLIENT_CERT
  base64 -w0 partner-key.pem >variables/CLIENT_KEY

ready:
- {call: web api, times: 8, shares: &both {version=v1: 50, version=v2: 50}}
- {call: web backend, times: 4, shares: *both}
- {call: billing redis, times: 4, shares: *both}
- {call: batch billing, expect: status=200}
