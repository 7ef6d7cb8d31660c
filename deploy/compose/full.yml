# Adds high availability in zone west, a service that spans both zones, a gateway and a second mesh.
# Start from empty volumes, because this file changes the membership of west's control plane.
#
#   docker compose -f docker-compose.yml -f deploy/compose/full.yml up --wait

x-east-app: &east-app
  image: higuma-demo:${HIGUMA_TAG:-lab}
  pull_policy: never
  restart: unless-stopped
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  sysctls: {net.ipv4.ip_forward: 0}
  labels: {higuma.role: app, higuma.zone: east}
  healthcheck: {test: [CMD, ready, 127.0.0.1, "8080", /], interval: 5s, timeout: 4s, retries: 30}
x-east-sidecar: &east-sidecar
  extends: {file: docker-compose.yml, service: web-dp}
x-west-app: &west-app
  extends: {file: docker-compose.yml, service: billing}
x-west-sidecar: &west-sidecar
  extends: {file: docker-compose.yml, service: billing-dp}
  environment: &west
    HIGUMA_CP: ${HIGUMA_NET:-172.30}.12.10:5678,${HIGUMA_NET:-172.30}.12.13:5678,${HIGUMA_NET:-172.30}.12.14:5678

services:
  # Three control plane replicas and two ingresses in zone west.
  remote-west:
    environment:
      HIGUMA_NODE_ID: 1
      HIGUMA_MEMBERS: &members 1=${HIGUMA_NET:-172.30}.12.10:5684,2=${HIGUMA_NET:-172.30}.12.13:5684,3=${HIGUMA_NET:-172.30}.12.14:5684
  remote-west-2:
    extends: {file: docker-compose.yml, service: remote-west}
    environment: {HIGUMA_NODE_ID: 2, HIGUMA_MEMBERS: *members, HIGUMA_BIND: "${HIGUMA_NET:-172.30}.12.13"}
    volumes: ["remote-west-2:/var/lib/higuma"]
    networks:
      zone-west: {ipv4_address: "${HIGUMA_NET:-172.30}.12.13"}
      kds-west: {ipv4_address: "${HIGUMA_NET:-172.30}.2.14"}
  remote-west-3:
    extends: {file: docker-compose.yml, service: remote-west}
    environment: {HIGUMA_NODE_ID: 3, HIGUMA_MEMBERS: *members, HIGUMA_BIND: "${HIGUMA_NET:-172.30}.12.14"}
    volumes: ["remote-west-3:/var/lib/higuma"]
    networks:
      zone-west: {ipv4_address: "${HIGUMA_NET:-172.30}.12.14"}
      kds-west: {ipv4_address: "${HIGUMA_NET:-172.30}.2.15"}
  ingress-west: {environment: *west}
  ingress-west-2:
    extends: {file: docker-compose.yml, service: ingress-west}
    command: ingress run --ingress-file /lab/ingress.yaml --zone-token-file west.token
      --dataplane-var name=ingress-west-2,address=${HIGUMA_NET:-172.30}.22.12
    environment: *west
    networks:
      zone-west: {ipv4_address: "${HIGUMA_NET:-172.30}.12.12"}
      into-west: {ipv4_address: "${HIGUMA_NET:-172.30}.22.12"}
  billing-dp: {environment: *west}

  # A mesh uses these once it sets routing.zoneEgress.
  egress-east:
    extends: {file: docker-compose.yml, service: ingress-east}
    labels: {higuma.role: egress}
    command: egress run --egress-file /lab/egress.yaml --zone-token-file egress-east.token
      --dataplane-var name=egress-east,address=${HIGUMA_NET:-172.30}.11.18
    networks: !override
      zone-east: {ipv4_address: "${HIGUMA_NET:-172.30}.11.18"}
      into-west: {ipv4_address: "${HIGUMA_NET:-172.30}.22.18"}
  egress-west:
    extends: {file: docker-compose.yml, service: ingress-west}
    labels: {higuma.role: egress}
    command: egress run --egress-file /lab/egress.yaml --zone-token-file egress-west.token
      --dataplane-var name=egress-west,address=${HIGUMA_NET:-172.30}.12.18
    environment: *west
    networks: !override
      zone-west: {ipv4_address: "${HIGUMA_NET:-172.30}.12.18"}
      into-east: {ipv4_address: "${HIGUMA_NET:-172.30}.21.18"}

  # Service `backend`, with one version in each zone.
  backend-v1:
    <<: *east-app
    command: demo-app --bind 0.0.0.0:8080 --service backend --version v1 --zone east --instance backend-v1
    networks:
      zone-east: {ipv4_address: "${HIGUMA_NET:-172.30}.11.22"}
      into-west: {ipv4_address: "${HIGUMA_NET:-172.30}.22.22"}
  backend-v1-dp:
    <<: *east-sidecar
    command: dp run --dataplane-file /lab/dataplane.yaml --dataplane-token-file backend-v1.token
      --dataplane-var mesh=default,name=backend-v1,service=backend,version=v1,address=${HIGUMA_NET:-172.30}.11.22
    network_mode: service:backend-v1
  backend-v2:
    <<: *west-app
    command: demo-app --bind 0.0.0.0:8080 --service backend --version v2 --zone west --instance backend-v2
    networks:
      zone-west: {ipv4_address: "${HIGUMA_NET:-172.30}.12.21"}
      into-east: {ipv4_address: "${HIGUMA_NET:-172.30}.21.21"}
  backend-v2-dp:
    <<: *west-sidecar
    command: dp run --dataplane-file /lab/dataplane.yaml --dataplane-token-file backend-v2.token
      --dataplane-var mesh=default,name=backend-v2,service=backend,version=v2,address=${HIGUMA_NET:-172.30}.12.21
    network_mode: service:backend-v2

  # A delegated gateway.
  gateway:
    <<: *east-app
    command: demo-app --bind 0.0.0.0:8080 --service gateway --version v1 --zone east --instance gateway
      --upstream web=http://web.mesh
    networks:
      zone-east: {ipv4_address: "${HIGUMA_NET:-172.30}.11.23"}
      into-west: {ipv4_address: "${HIGUMA_NET:-172.30}.22.23"}
  gateway-dp:
    <<: *east-sidecar
    command: dp run --dataplane-file /lab/gateway.yaml --dataplane-token-file gateway.token
      --dataplane-var address=${HIGUMA_NET:-172.30}.11.23
    environment: {HIGUMA_NO_INBOUND: "true"} # The gateway accepts connections itself.
    network_mode: service:gateway

  # Mesh `partner`, which has its own `web` and `billing`.
  partner-web:
    <<: *east-app
    command: demo-app --bind 0.0.0.0:8080 --service web --version v1 --zone east --instance partner-web
      --upstream billing=http://billing.mesh
    networks:
      zone-east: {ipv4_address: "${HIGUMA_NET:-172.30}.11.24"}
      into-west: {ipv4_address: "${HIGUMA_NET:-172.30}.22.24"}
  partner-web-dp:
    <<: *east-sidecar
    command: dp run --dataplane-file /lab/dataplane.yaml --dataplane-token-file partner-web.token
      --dataplane-var mesh=partner,name=partner-web,service=web,version=v1,address=${HIGUMA_NET:-172.30}.11.24
    network_mode: service:partner-web
  partner-billing:
    <<: *west-app
    command: demo-app --bind 0.0.0.0:8080 --service billing --version v1 --zone west --instance partner-billing
    networks:
      zone-west: {ipv4_address: "${HIGUMA_NET:-172.30}.12.23"}
      into-east: {ipv4_address: "${HIGUMA_NET:-172.30}.21.23"}
  partner-billing-dp:
    <<: *west-sidecar
    command: dp run --dataplane-file /lab/dataplane.yaml --dataplane-token-file partner-billing.token
      --dataplane-var mesh=partner,name=partner-billing,service=billing,version=v1,address=${HIGUMA_NET:-172.30}.12.23
    network_mode: service:partner-billing

  # Spare instances, which start only when named or with `--profile spare`.
  web-2:
    <<: *east-app
    profiles: [spare]
    command: demo-app --bind 0.0.0.0:8080 --service web --version v1 --zone east --instance web-2
      --upstream backend=http://backend.mesh --upstream billing=http://billing.mesh
    networks:
      zone-east: {ipv4_address: "${HIGUMA_NET:-172.30}.11.25"}
      into-west: {ipv4_address: "${HIGUMA_NET:-172.30}.22.25"}
  web-2-dp:
    <<: *east-sidecar
    profiles: [spare]
    command: dp run --dataplane-file /lab/dataplane.yaml --dataplane-token-file web-2.token
      --dataplane-var mesh=default,name=web-2,service=web,version=v1,address=${HIGUMA_NET:-172.30}.11.25
    network_mode: service:web-2
  backend-v1-2:
    <<: *east-app
    profiles: [spare]
    command: demo-app --bind 0.0.0.0:8080 --service backend --version v1 --zone east --instance backend-v1-2
    networks:
      zone-east: {ipv4_address: "${HIGUMA_NET:-172.30}.11.26"}
      into-west: {ipv4_address: "${HIGUMA_NET:-172.30}.22.26"}
  backend-v1-2-dp:
    <<: *east-sidecar
    profiles: [spare]
    command: dp run --dataplane-file /lab/dataplane.yaml --dataplane-token-file backend-v1-2.token
      --dataplane-var mesh=default,name=backend-v1-2,service=backend,version=v1,address=${HIGUMA_NET:-172.30}.11.26
    network_mode: service:backend-v1-2
  backend-v2-2:
    <<: *west-app
    profiles: [spare]
    command: demo-app --bind 0.0.0.0:8080 --service backend --version v2 --zone west --instance backend-v2-2
    networks:
      zone-west: {ipv4_address: "${HIGUMA_NET:-172.30}.12.25"}
      into-east: {ipv4_address: "${HIGUMA_NET:-172.30}.21.25"}
  backend-v2-2-dp:
    <<: *west-sidecar
    profiles: [spare]
    command: dp run --dataplane-file /lab/dataplane.yaml --dataplane-token-file backend-v2-2.token
      --dataplane-var mesh=default,name=backend-v2-2,service=backend,version=v2,address=${HIGUMA_NET:-172.30}.12.25
    network_mode: service:backend-v2-2
  billing-2:
    <<: *west-app
    profiles: [spare]
    command: demo-app --bind 0.0.0.0:8080 --service billing --version v1 --zone west --instance billing-2
      --upstream backend=http://backend.mesh
    networks:
      zone-west: {ipv4_address: "${HIGUMA_NET:-172.30}.12.24"}
      into-east: {ipv4_address: "${HIGUMA_NET:-172.30}.21.24"}
  billing-2-dp:
    <<: *west-sidecar
    profiles: [spare]
    command: dp run --dataplane-file /lab/dataplane.yaml --dataplane-token-file billing-2.token
      --dataplane-var mesh=default,name=billing-2,service=billing,version=v1,address=${HIGUMA_NET:-172.30}.12.24
    network_mode: service:billing-2

volumes: {remote-west-2: {}, remote-west-3: {}}
