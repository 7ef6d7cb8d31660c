# A multi-zone mesh: three globals, the zones east and west, and two meshes that share them.
# West has three control planes: any of them serves any proxy.
#
#   make lab-up                                      images, and everything below until it is healthy
#   docker compose exec global-1 higuma inspect zones
#   docker compose exec web curl http://billing.mesh/         web, in east, calls billing, in west
#   make lab-down
#
# Who reaches whom is decided by the networks (HIGUMA_NET is their first two numbers):
#
#   raft       .0    the globals among themselves
#   kds-east   .1    the globals and east's control plane
#   kds-west   .2    the globals and west's control plane
#   zone-east  .11   east: control plane, ingress, workloads
#   zone-west  .12   west, likewise
#   into-east  .21   east's ingress, and west's workloads that call through it
#   into-west  .22   west's ingresses, and east's workloads that call through them
#
# So the zones meet at their ingresses and at the globals, and nowhere else. REST and Envoy's admin
# listen on the containers' own loopback: use `docker compose exec`. Containers resolve names through
# their zone's DNS, so that `billing.mesh` is a service, on port 80 whatever port it has.
# docs/adr/0019-compose-lab.md says why it is as it is.
name: higuma

x-process: &process
  image: higuma:${HIGUMA_TAG:-lab}
  # `docker kill` is for good, a crash is not.
  restart: unless-stopped
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # Nobody routes between the networks that it is in.
  sysctls:
    net.ipv4.ip_forward: 0
  stop_grace_period: 15s
  logging:
    driver: json-file
    options: {max-size: 20m, max-file: "2"}

x-health: &health
  # A check is a process: on a small machine twenty of them each second are noticed.
  interval: 5s
  timeout: 4s
  retries: 20
  start_period: 30s

x-environment: &environment
  HIGUMA_LOG: ${HIGUMA_LOG:-info}

x-control-plane: &control-plane
  <<: *process
  depends_on: &after-certificates
    certificates: {condition: service_completed_successfully}

x-control-plane-environment: &control-plane-environment
  <<: *environment
  HIGUMA_DATA_DIR: /var/lib/higuma
  HIGUMA_TLS_CA: /etc/higuma/pki/ca.pem
  HIGUMA_SECRETS_KEY_FILE: /etc/higuma/pki/secrets.keys
  # Passed on where it is set (builds for tests only).
  HIGUMA_MUTANT:

x-global-environment: &global-environment
  <<: *control-plane-environment
  # Nodes and zones prove their names by their certificates.
  HIGUMA_CLUSTER_NAME: lab
  HIGUMA_BIND: 0.0.0.0
  HIGUMA_MEMBERS: 1=${HIGUMA_NET:-172.30}.0.11:5684,2=${HIGUMA_NET:-172.30}.0.12:5684,3=${HIGUMA_NET:-172.30}.0.13:5684

x-zone-environment: &zone-environment
  <<: *control-plane-environment
  # Judges the tokens of proxies and ingresses.
  HIGUMA_TOKEN_KEY: lab=/etc/higuma/pki/public-key.pem

x-proxy: &proxy
  <<: *process
  image: higuma-proxy:${HIGUMA_TAG:-lab}
  # Another user than the control planes': their keys are not for proxies.
  user: "10002"
  depends_on: *after-certificates
  healthcheck: {<<: *health, test: [CMD, ready, 127.0.0.1, "5680"]}

x-app: &app
  <<: *process
  image: higuma-demo:${HIGUMA_TAG:-lab}
  healthcheck:
    <<: *health
    test: [CMD, ready, 127.0.0.1, "8080", /]

# A proxy shares its application's network. There it makes names lead to Envoy (--bind-outbounds),
# which takes NET_ADMIN, and only root has a capability from the start. It has no other.
x-dp: &dp
  <<: *proxy
  command: [dp, run, --bind-outbounds]
  user: "0"
  cap_add: [NET_ADMIN]
  sysctls: {}

x-east-proxy: &east-proxy
  <<: *environment
  # For Prometheus. It shows names and numbers, but no configuration or secret.
  HIGUMA_DIAGNOSTICS: 0.0.0.0:5680
  HIGUMA_CP: ${HIGUMA_NET:-172.30}.11.10:5678
  HIGUMA_TLS_CA: /etc/higuma/pki/ca.pem
  # The lab's scripts read Envoy's statistics. The default is an owner-only Unix socket.
  HIGUMA_ADMIN: 127.0.0.1:9901
  HIGUMA_CONCURRENCY: 1
  HIGUMA_DRAIN_TIME: 2s
  HIGUMA_DATAPLANE_FILE: /etc/higuma/dataplane.yaml
  HIGUMA_INGRESS_FILE: /etc/higuma/ingress.yaml

x-west-proxy: &west-proxy
  <<: *east-proxy
  HIGUMA_CP: ${HIGUMA_NET:-172.30}.12.10:5678,${HIGUMA_NET:-172.30}.12.13:5678,${HIGUMA_NET:-172.30}.12.14:5678

x-solo-proxy: &solo-proxy
  <<: *east-proxy
  HIGUMA_CP: ${HIGUMA_NET:-172.30}.13.10:5678

services:
  # One-shot: keys and certificates, unless they are there, and tokens.
  certificates:
    image: higuma:${HIGUMA_TAG:-lab}
    build: {context: ., dockerfile: deploy/Dockerfile, target: higuma}
    cap_drop: [ALL]
    network_mode: none
    restart: on-failure:3
    labels: {higuma.role: setup}
    command:
    - lab
    - certificates
    - --out=/etc/higuma/pki
    - --holder=global-1=${HIGUMA_NET:-172.30}.0.11,${HIGUMA_NET:-172.30}.1.11,${HIGUMA_NET:-172.30}.2.11
    - --holder=global-2=${HIGUMA_NET:-172.30}.0.12,${HIGUMA_NET:-172.30}.1.12,${HIGUMA_NET:-172.30}.2.12
    - --holder=global-3=${HIGUMA_NET:-172.30}.0.13,${HIGUMA_NET:-172.30}.1.13,${HIGUMA_NET:-172.30}.2.13
    - --holder=remote-east=${HIGUMA_NET:-172.30}.11.10
    - --holder=remote-west=${HIGUMA_NET:-172.30}.12.10,${HIGUMA_NET:-172.30}.12.13,${HIGUMA_NET:-172.30}.12.14
    - --holder=remote-solo=${HIGUMA_NET:-172.30}.13.10
    - --cluster-name=lab
    - --proxy=default/web=web
    - --proxy=default/backend-v1=backend
    - --proxy=default/gateway=gateway
    - --proxy=partner/partner-web=web
    - --proxy=default/backend-v2=backend
    - --proxy=default/billing=billing
    - --proxy=partner/partner-billing=billing
    - --proxy=default/billing-2=billing
    - --proxy=default/backend-v2-2=backend
    - --proxy=default/web-2=web
    - --proxy=default/backend-v1-2=backend
    - --proxy=default/solo-web=web
    - --proxy=default/solo-backend=backend
    - --ingresses=east
    - --ingresses=west
    volumes: ["pki:/etc/higuma/pki"]

  # One-shot: the meshes and who may call whom. The globals' REST is theirs alone.
  setup:
    image: higuma:${HIGUMA_TAG:-lab}
    cap_drop: [ALL]
    network_mode: service:global-1
    depends_on:
      global-1: {condition: service_healthy}
      global-2: {condition: service_healthy}
      global-3: {condition: service_healthy}
    restart: on-failure:3
    labels: {higuma.role: setup}
    command: [apply, -f, /etc/higuma/meshes.yaml]
    configs: [{source: meshes, target: /etc/higuma/meshes.yaml}]

  global-1:
    <<: *control-plane
    hostname: global-1
    labels: {higuma.role: global}
    command: [global, run]
    healthcheck: {<<: *health, test: [CMD, ready, "${HIGUMA_NET:-172.30}.0.11", "5680"]}
    environment:
      <<: *global-environment
      HIGUMA_NODE_ID: 1
      HIGUMA_RAFT_BIND: ${HIGUMA_NET:-172.30}.0.11
      HIGUMA_DIAGNOSTICS_BIND: ${HIGUMA_NET:-172.30}.0.11
      HIGUMA_TLS_CERT: /etc/higuma/pki/global-1.pem
      HIGUMA_TLS_KEY: /etc/higuma/pki/global-1-key.pem
    volumes: ["global-1:/var/lib/higuma", "pki:/etc/higuma/pki:ro"]
    networks:
      raft: {ipv4_address: "${HIGUMA_NET:-172.30}.0.11"}
      kds-east: {ipv4_address: "${HIGUMA_NET:-172.30}.1.11"}
      kds-west: {ipv4_address: "${HIGUMA_NET:-172.30}.2.11"}

  global-2:
    <<: *control-plane
    hostname: global-2
    labels: {higuma.role: global}
    command: [global, run]
    healthcheck: {<<: *health, test: [CMD, ready, "${HIGUMA_NET:-172.30}.0.12", "5680"]}
    environment:
      <<: *global-environment
      HIGUMA_NODE_ID: 2
      HIGUMA_RAFT_BIND: ${HIGUMA_NET:-172.30}.0.12
      HIGUMA_DIAGNOSTICS_BIND: ${HIGUMA_NET:-172.30}.0.12
      HIGUMA_TLS_CERT: /etc/higuma/pki/global-2.pem
      HIGUMA_TLS_KEY: /etc/higuma/pki/global-2-key.pem
    volumes: ["global-2:/var/lib/higuma", "pki:/etc/higuma/pki:ro"]
    networks:
      raft: {ipv4_address: "${HIGUMA_NET:-172.30}.0.12"}
      kds-east: {ipv4_address: "${HIGUMA_NET:-172.30}.1.12"}
      kds-west: {ipv4_address: "${HIGUMA_NET:-172.30}.2.12"}

  global-3:
    <<: *control-plane
    hostname: global-3
    labels: {higuma.role: global}
    command: [global, run]
    healthcheck: {<<: *health, test: [CMD, ready, "${HIGUMA_NET:-172.30}.0.13", "5680"]}
    environment:
      <<: *global-environment
      HIGUMA_NODE_ID: 3
      HIGUMA_RAFT_BIND: ${HIGUMA_NET:-172.30}.0.13
      HIGUMA_DIAGNOSTICS_BIND: ${HIGUMA_NET:-172.30}.0.13
      HIGUMA_TLS_CERT: /etc/higuma/pki/global-3.pem
      HIGUMA_TLS_KEY: /etc/higuma/pki/global-3-key.pem
    volumes: ["global-3:/var/lib/higuma", "pki:/etc/higuma/pki:ro"]
    networks:
      raft: {ipv4_address: "${HIGUMA_NET:-172.30}.0.13"}
      kds-east: {ipv4_address: "${HIGUMA_NET:-172.30}.1.13"}
      kds-west: {ipv4_address: "${HIGUMA_NET:-172.30}.2.13"}

  # East

  remote-east:
    <<: *control-plane
    hostname: remote-east
    labels: {higuma.role: remote, higuma.zone: east}
    command: [remote, run]
    healthcheck: {<<: *health, test: [CMD, ready, "${HIGUMA_NET:-172.30}.11.10", "5680"]}
    environment:
      <<: *zone-environment
      HIGUMA_ZONE: east
      HIGUMA_BIND: ${HIGUMA_NET:-172.30}.11.10
      HIGUMA_DIAGNOSTICS_BIND: ${HIGUMA_NET:-172.30}.11.10
      HIGUMA_DNS_PORT: 53
      HIGUMA_GLOBAL: ${HIGUMA_NET:-172.30}.1.11:5685,${HIGUMA_NET:-172.30}.1.12:5685,${HIGUMA_NET:-172.30}.1.13:5685
      HIGUMA_TLS_CERT: /etc/higuma/pki/remote-east.pem
      HIGUMA_TLS_KEY: /etc/higuma/pki/remote-east-key.pem
    volumes: ["remote-east:/var/lib/higuma", "pki:/etc/higuma/pki:ro"]
    networks:
      zone-east: {ipv4_address: "${HIGUMA_NET:-172.30}.11.10"}
      kds-east: {ipv4_address: "${HIGUMA_NET:-172.30}.1.10"}

  ingress-east:
    <<: *proxy
    hostname: ingress-east
    labels: {higuma.role: ingress, higuma.zone: east}
    command: [ingress, run]
    environment: {<<: *east-proxy, HIGUMA_ZONE_TOKEN_FILE: /etc/higuma/pki/tokens/ingress-east.token}
    configs: [{source: ingress-east, target: /etc/higuma/ingress.yaml}]
    volumes: ["pki:/etc/higuma/pki:ro"]
    networks:
      zone-east: {ipv4_address: "${HIGUMA_NET:-172.30}.11.11"}
      into-east: {ipv4_address: "${HIGUMA_NET:-172.30}.21.11"}

  web:
    <<: *app
    hostname: web
    labels: {higuma.role: app, higuma.zone: east, higuma.mesh: default}
    command: [demo-app, --bind=0.0.0.0:8080, --service=web, --version=v1, --zone=east,
      --instance=web, --upstream=backend=http://backend.mesh, --upstream=billing=http://billing.mesh]
    dns: ["${HIGUMA_NET:-172.30}.11.10"]
    networks:
      zone-east: {ipv4_address: "${HIGUMA_NET:-172.30}.11.21"}
      into-west: {ipv4_address: "${HIGUMA_NET:-172.30}.22.21"}
  web-dp:
    <<: *dp
    labels: {higuma.role: proxy, higuma.zone: east, higuma.mesh: default}
    network_mode: service:web
    environment: {<<: *east-proxy, HIGUMA_DATAPLANE_TOKEN_FILE: /etc/higuma/pki/tokens/web.token}
    configs: [{source: web, target: /etc/higuma/dataplane.yaml}]
    volumes: ["pki:/etc/higuma/pki:ro"]

  backend-v1:
    <<: *app
    hostname: backend-v1
    labels: {higuma.role: app, higuma.zone: east, higuma.mesh: default}
    command: [demo-app, --bind=0.0.0.0:8080, --service=backend, --version=v1, --zone=east,
      --instance=backend-v1]
    dns: ["${HIGUMA_NET:-172.30}.11.10"]
    networks:
      zone-east: {ipv4_address: "${HIGUMA_NET:-172.30}.11.22"}
      into-west: {ipv4_address: "${HIGUMA_NET:-172.30}.22.22"}
  backend-v1-dp:
    <<: *dp
    labels: {higuma.role: proxy, higuma.zone: east, higuma.mesh: default}
    network_mode: service:backend-v1
    environment: {<<: *east-proxy, HIGUMA_DATAPLANE_TOKEN_FILE: /etc/higuma/pki/tokens/backend-v1.token}
    configs: [{source: backend-v1, target: /etc/higuma/dataplane.yaml}]
    volumes: ["pki:/etc/higuma/pki:ro"]

  # A proxy of another make, as Kong or nginx would be: its Dataplane has no inbound.
  gateway:
    <<: *app
    hostname: gateway
    labels: {higuma.role: gateway, higuma.zone: east, higuma.mesh: default}
    depends_on:
      setup: {condition: service_completed_successfully}
    command: [demo-app, --bind=0.0.0.0:8080, --service=gateway, --version=v1, --zone=east,
      --instance=gateway, --upstream=web=http://web.mesh]
    dns: ["${HIGUMA_NET:-172.30}.11.10"]
    networks:
      zone-east: {ipv4_address: "${HIGUMA_NET:-172.30}.11.23"}
      into-west: {ipv4_address: "${HIGUMA_NET:-172.30}.22.23"}
  gateway-dp:
    <<: *dp
    labels: {higuma.role: proxy, higuma.zone: east, higuma.mesh: default}
    network_mode: service:gateway
    environment: {<<: *east-proxy, HIGUMA_DATAPLANE_TOKEN_FILE: /etc/higuma/pki/tokens/gateway.token}
    configs: [{source: gateway, target: /etc/higuma/dataplane.yaml}]
    volumes: ["pki:/etc/higuma/pki:ro"]

  # The mesh partner has a billing of its own.
  partner-web:
    <<: *app
    hostname: partner-web
    labels: {higuma.role: app, higuma.zone: east, higuma.mesh: partner}
    command: [demo-app, --bind=0.0.0.0:8080, --service=web, --version=v1, --zone=east,
      --instance=partner-web, --upstream=billing=http://billing.mesh]
    dns: ["${HIGUMA_NET:-172.30}.11.10"]
    networks:
      zone-east: {ipv4_address: "${HIGUMA_NET:-172.30}.11.24"}
      into-west: {ipv4_address: "${HIGUMA_NET:-172.30}.22.24"}
  partner-web-dp:
    <<: *dp
    labels: {higuma.role: proxy, higuma.zone: east, higuma.mesh: partner}
    network_mode: service:partner-web
    environment: {<<: *east-proxy, HIGUMA_DATAPLANE_TOKEN_FILE: /etc/higuma/pki/tokens/partner-web.token}
    configs: [{source: partner-web, target: /etc/higuma/dataplane.yaml}]
    volumes: ["pki:/etc/higuma/pki:ro"]

  # West: a zone of three control planes

  remote-west:
    <<: *control-plane
    hostname: remote-west
    labels: {higuma.role: remote, higuma.zone: west}
    command: [remote, run]
    healthcheck: {<<: *health, test: [CMD, ready, "${HIGUMA_NET:-172.30}.12.10", "5680"]}
    environment:
      <<: *zone-environment
      HIGUMA_ZONE: west
      HIGUMA_NODE_ID: 1
      HIGUMA_MEMBERS: &west-members 1=${HIGUMA_NET:-172.30}.12.10:5684,2=${HIGUMA_NET:-172.30}.12.13:5684,3=${HIGUMA_NET:-172.30}.12.14:5684
      HIGUMA_BIND: ${HIGUMA_NET:-172.30}.12.10
      HIGUMA_DIAGNOSTICS_BIND: ${HIGUMA_NET:-172.30}.12.10
      HIGUMA_DNS_PORT: 53
      HIGUMA_GLOBAL: ${HIGUMA_NET:-172.30}.2.11:5685,${HIGUMA_NET:-172.30}.2.12:5685,${HIGUMA_NET:-172.30}.2.13:5685
      HIGUMA_TLS_CERT: /etc/higuma/pki/remote-west.pem
      HIGUMA_TLS_KEY: /etc/higuma/pki/remote-west-key.pem
    volumes: ["remote-west:/var/lib/higuma", "pki:/etc/higuma/pki:ro"]
    networks:
      zone-west: {ipv4_address: "${HIGUMA_NET:-172.30}.12.10"}
      kds-west: {ipv4_address: "${HIGUMA_NET:-172.30}.2.10"}

  remote-west-2:
    <<: *control-plane
    hostname: remote-west-2
    labels: {higuma.role: remote, higuma.zone: west}
    command: [remote, run]
    healthcheck: {<<: *health, test: [CMD, ready, "${HIGUMA_NET:-172.30}.12.13", "5680"]}
    environment:
      <<: *zone-environment
      HIGUMA_ZONE: west
      HIGUMA_NODE_ID: 2
      HIGUMA_MEMBERS: *west-members
      HIGUMA_BIND: ${HIGUMA_NET:-172.30}.12.13
      HIGUMA_DIAGNOSTICS_BIND: ${HIGUMA_NET:-172.30}.12.13
      HIGUMA_DNS_PORT: 53
      HIGUMA_GLOBAL: ${HIGUMA_NET:-172.30}.2.11:5685,${HIGUMA_NET:-172.30}.2.12:5685,${HIGUMA_NET:-172.30}.2.13:5685
      HIGUMA_TLS_CERT: /etc/higuma/pki/remote-west.pem
      HIGUMA_TLS_KEY: /etc/higuma/pki/remote-west-key.pem
    volumes: ["remote-west-2:/var/lib/higuma", "pki:/etc/higuma/pki:ro"]
    networks:
      zone-west: {ipv4_address: "${HIGUMA_NET:-172.30}.12.13"}
      kds-west: {ipv4_address: "${HIGUMA_NET:-172.30}.2.14"}

  remote-west-3:
    <<: *control-plane
    hostname: remote-west-3
    labels: {higuma.role: remote, higuma.zone: west}
    command: [remote, run]
    healthcheck: {<<: *health, test: [CMD, ready, "${HIGUMA_NET:-172.30}.12.14", "5680"]}
    environment:
      <<: *zone-environment
      HIGUMA_ZONE: west
      HIGUMA_NODE_ID: 3
      HIGUMA_MEMBERS: *west-members
      HIGUMA_BIND: ${HIGUMA_NET:-172.30}.12.14
      HIGUMA_DIAGNOSTICS_BIND: ${HIGUMA_NET:-172.30}.12.14
      HIGUMA_DNS_PORT: 53
      HIGUMA_GLOBAL: ${HIGUMA_NET:-172.30}.2.11:5685,${HIGUMA_NET:-172.30}.2.12:5685,${HIGUMA_NET:-172.30}.2.13:5685
      HIGUMA_TLS_CERT: /etc/higuma/pki/remote-west.pem
      HIGUMA_TLS_KEY: /etc/higuma/pki/remote-west-key.pem
    volumes: ["remote-west-3:/var/lib/higuma", "pki:/etc/higuma/pki:ro"]
    networks:
      zone-west: {ipv4_address: "${HIGUMA_NET:-172.30}.12.14"}
      kds-west: {ipv4_address: "${HIGUMA_NET:-172.30}.2.15"}

  ingress-west-1:
    <<: *proxy
    hostname: ingress-west-1
    labels: {higuma.role: ingress, higuma.zone: west}
    command: [ingress, run]
    environment: {<<: *west-proxy, HIGUMA_ZONE_TOKEN_FILE: /etc/higuma/pki/tokens/ingress-west.token}
    configs: [{source: ingress-west-1, target: /etc/higuma/ingress.yaml}]
    volumes: ["pki:/etc/higuma/pki:ro"]
    networks:
      zone-west: {ipv4_address: "${HIGUMA_NET:-172.30}.12.11"}
      into-west: {ipv4_address: "${HIGUMA_NET:-172.30}.22.11"}

  ingress-west-2:
    <<: *proxy
    hostname: ingress-west-2
    labels: {higuma.role: ingress, higuma.zone: west}
    command: [ingress, run]
    environment: {<<: *west-proxy, HIGUMA_ZONE_TOKEN_FILE: /etc/higuma/pki/tokens/ingress-west.token}
    configs: [{source: ingress-west-2, target: /etc/higuma/ingress.yaml}]
    volumes: ["pki:/etc/higuma/pki:ro"]
    networks:
      zone-west: {ipv4_address: "${HIGUMA_NET:-172.30}.12.12"}
      into-west: {ipv4_address: "${HIGUMA_NET:-172.30}.22.12"}

  backend-v2:
    <<: *app
    hostname: backend-v2
    labels: {higuma.role: app, higuma.zone: west, higuma.mesh: default}
    command: [demo-app, --bind=0.0.0.0:8080, --service=backend, --version=v2, --zone=west,
      --instance=backend-v2]
    dns: ["${HIGUMA_NET:-172.30}.12.10", "${HIGUMA_NET:-172.30}.12.13", "${HIGUMA_NET:-172.30}.12.14"]
    networks:
      zone-west: {ipv4_address: "${HIGUMA_NET:-172.30}.12.21"}
      into-east: {ipv4_address: "${HIGUMA_NET:-172.30}.21.21"}
  backend-v2-dp:
    <<: *dp
    labels: {higuma.role: proxy, higuma.zone: west, higuma.mesh: default}
    network_mode: service:backend-v2
    environment: {<<: *west-proxy, HIGUMA_DATAPLANE_TOKEN_FILE: /etc/higuma/pki/tokens/backend-v2.token}
    configs: [{source: backend-v2, target: /etc/higuma/dataplane.yaml}]
    volumes: ["pki:/etc/higuma/pki:ro"]

  billing:
    <<: *app
    hostname: billing
    labels: {higuma.role: app, higuma.zone: west, higuma.mesh: default}
    command: [demo-app, --bind=0.0.0.0:8080, --service=billing, --version=v1, --zone=west,
      --instance=billing, --upstream=backend=http://backend.mesh]
    dns: ["${HIGUMA_NET:-172.30}.12.10", "${HIGUMA_NET:-172.30}.12.13", "${HIGUMA_NET:-172.30}.12.14"]
    networks:
      zone-west: {ipv4_address: "${HIGUMA_NET:-172.30}.12.22"}
      into-east: {ipv4_address: "${HIGUMA_NET:-172.30}.21.22"}
  billing-dp:
    <<: *dp
    labels: {higuma.role: proxy, higuma.zone: west, higuma.mesh: default}
    network_mode: service:billing
    environment: {<<: *west-proxy, HIGUMA_DATAPLANE_TOKEN_FILE: /etc/higuma/pki/tokens/billing.token}
    configs: [{source: billing, target: /etc/higuma/dataplane.yaml}]
    volumes: ["pki:/etc/higuma/pki:ro"]

  partner-billing:
    <<: *app
    hostname: partner-billing
    labels: {higuma.role: app, higuma.zone: west, higuma.mesh: partner}
    command: [demo-app, --bind=0.0.0.0:8080, --service=billing, --version=v1, --zone=west,
      --instance=partner-billing]
    dns: ["${HIGUMA_NET:-172.30}.12.10", "${HIGUMA_NET:-172.30}.12.13", "${HIGUMA_NET:-172.30}.12.14"]
    networks:
      zone-west: {ipv4_address: "${HIGUMA_NET:-172.30}.12.23"}
      into-east: {ipv4_address: "${HIGUMA_NET:-172.30}.21.23"}
  partner-billing-dp:
    <<: *dp
    labels: {higuma.role: proxy, higuma.zone: west, higuma.mesh: partner}
    network_mode: service:partner-billing
    environment: {<<: *west-proxy, HIGUMA_DATAPLANE_TOKEN_FILE: /etc/higuma/pki/tokens/partner-billing.token}
    configs: [{source: partner-billing, target: /etc/higuma/dataplane.yaml}]
    volumes: ["pki:/etc/higuma/pki:ro"]

  # More of them, to be started later: docker compose --profile spare up --wait billing-2 billing-2-dp
  billing-2:
    <<: *app
    hostname: billing-2
    profiles: [spare]
    labels: {higuma.role: app, higuma.zone: west, higuma.mesh: default}
    command: [demo-app, --bind=0.0.0.0:8080, --service=billing, --version=v1, --zone=west,
      --instance=billing-2, --upstream=backend=http://backend.mesh]
    dns: ["${HIGUMA_NET:-172.30}.12.10", "${HIGUMA_NET:-172.30}.12.13", "${HIGUMA_NET:-172.30}.12.14"]
    networks:
      zone-west: {ipv4_address: "${HIGUMA_NET:-172.30}.12.24"}
      into-east: {ipv4_address: "${HIGUMA_NET:-172.30}.21.24"}
  billing-2-dp:
    <<: *dp
    profiles: [spare]
    labels: {higuma.role: proxy, higuma.zone: west, higuma.mesh: default}
    network_mode: service:billing-2
    environment: {<<: *west-proxy, HIGUMA_DATAPLANE_TOKEN_FILE: /etc/higuma/pki/tokens/billing-2.token}
    configs: [{source: billing-2, target: /etc/higuma/dataplane.yaml}]
    volumes: ["pki:/etc/higuma/pki:ro"]

  backend-v2-2:
    <<: *app
    hostname: backend-v2-2
    profiles: [spare]
    labels: {higuma.role: app, higuma.zone: west, higuma.mesh: default}
    command: [demo-app, --bind=0.0.0.0:8080, --service=backend, --version=v2, --zone=west,
      --instance=backend-v2-2]
    dns: ["${HIGUMA_NET:-172.30}.12.10", "${HIGUMA_NET:-172.30}.12.13", "${HIGUMA_NET:-172.30}.12.14"]
    networks:
      zone-west: {ipv4_address: "${HIGUMA_NET:-172.30}.12.25"}
      into-east: {ipv4_address: "${HIGUMA_NET:-172.30}.21.25"}
  backend-v2-2-dp:
    <<: *dp
    profiles: [spare]
    labels: {higuma.role: proxy, higuma.zone: west, higuma.mesh: default}
    network_mode: service:backend-v2-2
    environment: {<<: *west-proxy, HIGUMA_DATAPLANE_TOKEN_FILE: /etc/higuma/pki/tokens/backend-v2-2.token}
    configs: [{source: backend-v2-2, target: /etc/higuma/dataplane.yaml}]
    volumes: ["pki:/etc/higuma/pki:ro"]

  web-2:
    <<: *app
    hostname: web-2
    profiles: [spare]
    labels: {higuma.role: app, higuma.zone: east, higuma.mesh: default}
    command: [demo-app, --bind=0.0.0.0:8080, --service=web, --version=v1, --zone=east,
      --instance=web-2, --upstream=backend=http://backend.mesh, --upstream=billing=http://billing.mesh]
    dns: ["${HIGUMA_NET:-172.30}.11.10"]
    networks:
      zone-east: {ipv4_address: "${HIGUMA_NET:-172.30}.11.25"}
      into-west: {ipv4_address: "${HIGUMA_NET:-172.30}.22.25"}
  web-2-dp:
    <<: *dp
    profiles: [spare]
    labels: {higuma.role: proxy, higuma.zone: east, higuma.mesh: default}
    network_mode: service:web-2
    environment: {<<: *east-proxy, HIGUMA_DATAPLANE_TOKEN_FILE: /etc/higuma/pki/tokens/web-2.token}
    configs: [{source: web-2, target: /etc/higuma/dataplane.yaml}]
    volumes: ["pki:/etc/higuma/pki:ro"]

  backend-v1-2:
    <<: *app
    hostname: backend-v1-2
    profiles: [spare]
    labels: {higuma.role: app, higuma.zone: east, higuma.mesh: default}
    command: [demo-app, --bind=0.0.0.0:8080, --service=backend, --version=v1, --zone=east,
      --instance=backend-v1-2]
    dns: ["${HIGUMA_NET:-172.30}.11.10"]
    networks:
      zone-east: {ipv4_address: "${HIGUMA_NET:-172.30}.11.26"}
      into-west: {ipv4_address: "${HIGUMA_NET:-172.30}.22.26"}
  backend-v1-2-dp:
    <<: *dp
    profiles: [spare]
    labels: {higuma.role: proxy, higuma.zone: east, higuma.mesh: default}
    network_mode: service:backend-v1-2
    environment: {<<: *east-proxy, HIGUMA_DATAPLANE_TOKEN_FILE: /etc/higuma/pki/tokens/backend-v1-2.token}
    configs: [{source: backend-v1-2, target: /etc/higuma/dataplane.yaml}]
    volumes: ["pki:/etc/higuma/pki:ro"]

  # A zone without a global: docker compose --profile standalone up --wait

  remote-solo:
    <<: *control-plane
    profiles: [standalone]
    hostname: remote-solo
    labels: {higuma.role: remote, higuma.zone: solo}
    command: [remote, run]
    healthcheck: {<<: *health, test: [CMD, ready, "${HIGUMA_NET:-172.30}.13.10", "5680"]}
    environment:
      <<: *zone-environment
      HIGUMA_ZONE: solo
      HIGUMA_BIND: ${HIGUMA_NET:-172.30}.13.10
      HIGUMA_DIAGNOSTICS_BIND: ${HIGUMA_NET:-172.30}.13.10
      HIGUMA_DNS_PORT: 53
      HIGUMA_TLS_CERT: /etc/higuma/pki/remote-solo.pem
      HIGUMA_TLS_KEY: /etc/higuma/pki/remote-solo-key.pem
    volumes: ["remote-solo:/var/lib/higuma", "pki:/etc/higuma/pki:ro"]
    networks:
      zone-solo: {ipv4_address: "${HIGUMA_NET:-172.30}.13.10"}

  setup-solo:
    image: higuma:${HIGUMA_TAG:-lab}
    profiles: [standalone]
    cap_drop: [ALL]
    network_mode: service:remote-solo
    depends_on:
      remote-solo: {condition: service_healthy}
    restart: on-failure:3
    labels: {higuma.role: setup, higuma.zone: solo}
    command: [apply, -f, /etc/higuma/meshes.yaml]
    configs: [{source: meshes, target: /etc/higuma/meshes.yaml}]

  solo-web:
    <<: *app
    hostname: solo-web
    profiles: [standalone]
    labels: {higuma.role: app, higuma.zone: solo, higuma.mesh: default}
    depends_on:
      setup-solo: {condition: service_completed_successfully}
    command: [demo-app, --bind=0.0.0.0:8080, --service=web, --version=v1, --zone=solo,
      --instance=solo-web, --upstream=backend=http://backend.mesh]
    dns: ["${HIGUMA_NET:-172.30}.13.10"]
    networks:
      zone-solo: {ipv4_address: "${HIGUMA_NET:-172.30}.13.21"}
  solo-web-dp:
    <<: *dp
    profiles: [standalone]
    labels: {higuma.role: proxy, higuma.zone: solo, higuma.mesh: default}
    network_mode: service:solo-web
    environment: {<<: *solo-proxy, HIGUMA_DATAPLANE_TOKEN_FILE: /etc/higuma/pki/tokens/solo-web.token}
    configs: [{source: solo-web, target: /etc/higuma/dataplane.yaml}]
    volumes: ["pki:/etc/higuma/pki:ro"]

  solo-backend:
    <<: *app
    hostname: solo-backend
    profiles: [standalone]
    labels: {higuma.role: app, higuma.zone: solo, higuma.mesh: default}
    command: [demo-app, --bind=0.0.0.0:8080, --service=backend, --version=v1, --zone=solo,
      --instance=solo-backend]
    dns: ["${HIGUMA_NET:-172.30}.13.10"]
    networks:
      zone-solo: {ipv4_address: "${HIGUMA_NET:-172.30}.13.22"}
  solo-backend-dp:
    <<: *dp
    profiles: [standalone]
    labels: {higuma.role: proxy, higuma.zone: solo, higuma.mesh: default}
    network_mode: service:solo-backend
    environment: {<<: *solo-proxy, HIGUMA_DATAPLANE_TOKEN_FILE: /etc/higuma/pki/tokens/solo-backend.token}
    configs: [{source: solo-backend, target: /etc/higuma/dataplane.yaml}]
    volumes: ["pki:/etc/higuma/pki:ro"]

  # Figures: docker compose --profile monitoring up --wait, then http://127.0.0.1:3000 and :9090.
  # `prometheus` is the profile without Grafana. Both images are arguments.

  prometheus:
    image: ${HIGUMA_PROMETHEUS:-prom/prometheus:v2.55.1}
    profiles: [monitoring, prometheus]
    restart: unless-stopped
    cap_drop: [ALL]
    labels: {higuma.role: monitoring}
    command: [--config.file=/etc/prometheus/prometheus.yml, --storage.tsdb.path=/prometheus, --storage.tsdb.retention.time=2d]
    healthcheck: {<<: *health, test: [CMD, promtool, query, instant, "http://127.0.0.1:9090", "vector(1)"]}
    configs: [{source: prometheus, target: /etc/prometheus/prometheus.yml}]
    volumes: ["prometheus:/prometheus", "./deploy/prometheus/alerts.yml:/etc/prometheus/alerts.yml:ro"]
    ports: ["127.0.0.1:${HIGUMA_PROMETHEUS_PORT:-9090}:9090"]
    networks: [monitoring, raft, zone-east, zone-west]

  grafana:
    image: ${HIGUMA_GRAFANA:-grafana/grafana:11.4.0}
    profiles: [monitoring]
    restart: unless-stopped
    cap_drop: [ALL]
    labels: {higuma.role: monitoring}
    depends_on:
      prometheus: {condition: service_healthy}
    environment:
      # Whoever reaches it is on this machine.
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Viewer
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/higuma/dashboards/higuma.json
    volumes:
    - ./deploy/grafana/provisioning:/etc/grafana/provisioning:ro
    - ./deploy/grafana/dashboards:/etc/higuma/dashboards:ro
    - grafana:/var/lib/grafana
    ports: ["127.0.0.1:${HIGUMA_GRAFANA_PORT:-3000}:3000"]
    networks: [monitoring]

networks:
  raft:
    internal: true
    ipam: {config: [{subnet: "${HIGUMA_NET:-172.30}.0.0/24"}]}
  kds-east:
    internal: true
    ipam: {config: [{subnet: "${HIGUMA_NET:-172.30}.1.0/24"}]}
  kds-west:
    internal: true
    ipam: {config: [{subnet: "${HIGUMA_NET:-172.30}.2.0/24"}]}
  into-east:
    internal: true
    ipam: {config: [{subnet: "${HIGUMA_NET:-172.30}.21.0/24"}]}
  into-west:
    internal: true
    ipam: {config: [{subnet: "${HIGUMA_NET:-172.30}.22.0/24"}]}
  # Not internal: newer Dockers pass on no DNS query from where there is no way out.
  zone-east:
    ipam: {config: [{subnet: "${HIGUMA_NET:-172.30}.11.0/24"}]}
  zone-west:
    ipam: {config: [{subnet: "${HIGUMA_NET:-172.30}.12.0/24"}]}
  zone-solo:
    ipam: {config: [{subnet: "${HIGUMA_NET:-172.30}.13.0/24"}]}
  # Its ports are published on this machine's loopback.
  monitoring:

volumes:
  pki:
  global-1:
  global-2:
  global-3:
  remote-east:
  remote-west:
  remote-west-2:
  remote-west-3:
  remote-solo:
  prometheus:
  grafana:

configs:
  prometheus:
    content: |
      global: {scrape_interval: 5s}
      rule_files: [/etc/prometheus/alerts.yml]
      scrape_configs:
      - job_name: global
        static_configs:
        - {targets: ['${HIGUMA_NET:-172.30}.0.11:5680'], labels: {node: global-1}}
        - {targets: ['${HIGUMA_NET:-172.30}.0.12:5680'], labels: {node: global-2}}
        - {targets: ['${HIGUMA_NET:-172.30}.0.13:5680'], labels: {node: global-3}}
      - job_name: remote
        static_configs:
        - {targets: ['${HIGUMA_NET:-172.30}.11.10:5680'], labels: {node: remote-east, zone: east}}
        - {targets: ['${HIGUMA_NET:-172.30}.12.10:5680'], labels: {node: remote-west, zone: west}}
        - {targets: ['${HIGUMA_NET:-172.30}.12.13:5680'], labels: {node: remote-west-2, zone: west}}
        - {targets: ['${HIGUMA_NET:-172.30}.12.14:5680'], labels: {node: remote-west-3, zone: west}}
      - job_name: proxy
        static_configs:
        - {targets: ['${HIGUMA_NET:-172.30}.11.11:5680'], labels: {node: ingress-east, zone: east}}
        - {targets: ['${HIGUMA_NET:-172.30}.11.21:5680'], labels: {node: web, zone: east}}
        - {targets: ['${HIGUMA_NET:-172.30}.11.22:5680'], labels: {node: backend-v1, zone: east}}
        - {targets: ['${HIGUMA_NET:-172.30}.11.23:5680'], labels: {node: gateway, zone: east}}
        - {targets: ['${HIGUMA_NET:-172.30}.11.24:5680'], labels: {node: partner-web, zone: east}}
        - {targets: ['${HIGUMA_NET:-172.30}.12.11:5680'], labels: {node: ingress-west-1, zone: west}}
        - {targets: ['${HIGUMA_NET:-172.30}.12.12:5680'], labels: {node: ingress-west-2, zone: west}}
        - {targets: ['${HIGUMA_NET:-172.30}.12.21:5680'], labels: {node: backend-v2, zone: west}}
        - {targets: ['${HIGUMA_NET:-172.30}.12.22:5680'], labels: {node: billing, zone: west}}
        - {targets: ['${HIGUMA_NET:-172.30}.12.23:5680'], labels: {node: partner-billing, zone: west}}
  meshes:
    content: |
      type: Mesh
      name: default
      mtls:
        enabledBackend: ca-1
        backends:
        - name: ca-1
          type: builtin
      ---
      type: TrafficPermission
      mesh: default
      name: who-may-call
      sources:
      - match: {kuma.io/service: '*'}
      destinations:
      - match: {kuma.io/service: '*'}
      ---
      type: Mesh
      name: partner
      mtls:
        enabledBackend: ca-1
        backends:
        - name: ca-1
          type: builtin
      ---
      type: TrafficPermission
      mesh: partner
      name: who-may-call
      sources:
      - match: {kuma.io/service: '*'}
      destinations:
      - match: {kuma.io/service: '*'}
  ingress-east:
    content: |
      type: ZoneIngress
      name: ingress-east
      networking:
        # Only what comes from the other zone; its own side is for the zone's workloads.
        address: ${HIGUMA_NET:-172.30}.21.11
        port: 10001
        advertisedAddress: ${HIGUMA_NET:-172.30}.21.11
        advertisedPort: 10001
  web:
    content: |
      type: Dataplane
      mesh: default
      name: web
      networking:
        address: ${HIGUMA_NET:-172.30}.11.21
        inbound:
        - port: 8000
          servicePort: 8080
          serviceAddress: 127.0.0.1
          tags: {kuma.io/service: web, version: v1, kuma.io/protocol: http}
        outbound:
        - port: 10001
          address: 127.0.0.1
          tags: {kuma.io/service: backend}
        - port: 10002
          address: 127.0.0.1
          tags: {kuma.io/service: billing}
  backend-v1:
    content: |
      type: Dataplane
      mesh: default
      name: backend-v1
      networking:
        address: ${HIGUMA_NET:-172.30}.11.22
        inbound:
        - port: 8000
          servicePort: 8080
          serviceAddress: 127.0.0.1
          tags: {kuma.io/service: backend, version: v1, kuma.io/protocol: http}
  gateway:
    content: |
      type: Dataplane
      mesh: default
      name: gateway
      networking:
        address: ${HIGUMA_NET:-172.30}.11.23
        gateway:
          type: DELEGATED
          tags: {kuma.io/service: gateway}
        outbound:
        - port: 10001
          address: 127.0.0.1
          tags: {kuma.io/service: web}
  partner-web:
    content: |
      type: Dataplane
      mesh: partner
      name: partner-web
      networking:
        address: ${HIGUMA_NET:-172.30}.11.24
        inbound:
        - port: 8000
          servicePort: 8080
          serviceAddress: 127.0.0.1
          tags: {kuma.io/service: web, version: v1, kuma.io/protocol: http}
        outbound:
        - port: 10001
          address: 127.0.0.1
          tags: {kuma.io/service: billing}
  ingress-west-1:
    content: |
      type: ZoneIngress
      name: ingress-west-1
      networking:
        # Only what comes from the other zone; its own side is for the zone's workloads.
        address: ${HIGUMA_NET:-172.30}.22.11
        port: 10001
        advertisedAddress: ${HIGUMA_NET:-172.30}.22.11
        advertisedPort: 10001
  ingress-west-2:
    content: |
      type: ZoneIngress
      name: ingress-west-2
      networking:
        # Only what comes from the other zone; its own side is for the zone's workloads.
        address: ${HIGUMA_NET:-172.30}.22.12
        port: 10001
        advertisedAddress: ${HIGUMA_NET:-172.30}.22.12
        advertisedPort: 10001
  backend-v2:
    content: |
      type: Dataplane
      mesh: default
      name: backend-v2
      networking:
        address: ${HIGUMA_NET:-172.30}.12.21
        inbound:
        - port: 8000
          servicePort: 8080
          serviceAddress: 127.0.0.1
          tags: {kuma.io/service: backend, version: v2, kuma.io/protocol: http}
  billing:
    content: |
      type: Dataplane
      mesh: default
      name: billing
      networking:
        address: ${HIGUMA_NET:-172.30}.12.22
        inbound:
        - port: 8000
          servicePort: 8080
          serviceAddress: 127.0.0.1
          tags: {kuma.io/service: billing, version: v1, kuma.io/protocol: http}
        outbound:
        - port: 10001
          address: 127.0.0.1
          tags: {kuma.io/service: backend}
  partner-billing:
    content: |
      type: Dataplane
      mesh: partner
      name: partner-billing
      networking:
        address: ${HIGUMA_NET:-172.30}.12.23
        inbound:
        - port: 8000
          servicePort: 8080
          serviceAddress: 127.0.0.1
          tags: {kuma.io/service: billing, version: v1, kuma.io/protocol: http}
  billing-2:
    content: |
      type: Dataplane
      mesh: default
      name: billing-2
      networking:
        address: ${HIGUMA_NET:-172.30}.12.24
        inbound:
        - port: 8000
          servicePort: 8080
          serviceAddress: 127.0.0.1
          tags: {kuma.io/service: billing, version: v1, kuma.io/protocol: http}
        outbound:
        - port: 10001
          address: 127.0.0.1
          tags: {kuma.io/service: backend}
  backend-v2-2:
    content: |
      type: Dataplane
      mesh: default
      name: backend-v2-2
      networking:
        address: ${HIGUMA_NET:-172.30}.12.25
        inbound:
        - port: 8000
          servicePort: 8080
          serviceAddress: 127.0.0.1
          tags: {kuma.io/service: backend, version: v2, kuma.io/protocol: http}
  web-2:
    content: |
      type: Dataplane
      mesh: default
      name: web-2
      networking:
        address: ${HIGUMA_NET:-172.30}.11.25
        inbound:
        - port: 8000
          servicePort: 8080
          serviceAddress: 127.0.0.1
          tags: {kuma.io/service: web, version: v1, kuma.io/protocol: http}
        outbound:
        - port: 10001
          address: 127.0.0.1
          tags: {kuma.io/service: backend}
        - port: 10002
          address: 127.0.0.1
          tags: {kuma.io/service: billing}
  backend-v1-2:
    content: |
      type: Dataplane
      mesh: default
      name: backend-v1-2
      networking:
        address: ${HIGUMA_NET:-172.30}.11.26
        inbound:
        - port: 8000
          servicePort: 8080
          serviceAddress: 127.0.0.1
          tags: {kuma.io/service: backend, version: v1, kuma.io/protocol: http}
  solo-web:
    content: |
      type: Dataplane
      mesh: default
      name: solo-web
      networking:
        address: ${HIGUMA_NET:-172.30}.13.21
        inbound:
        - port: 8000
          servicePort: 8080
          serviceAddress: 127.0.0.1
          tags: {kuma.io/service: web, version: v1, kuma.io/protocol: http}
        outbound:
        - port: 10001
          address: 127.0.0.1
          tags: {kuma.io/service: backend}
  solo-backend:
    content: |
      type: Dataplane
      mesh: default
      name: solo-backend
      networking:
        address: ${HIGUMA_NET:-172.30}.13.22
        inbound:
        - port: 8000
          servicePort: 8080
          serviceAddress: 127.0.0.1
          tags: {kuma.io/service: backend, version: v1, kuma.io/protocol: http}
