# A multi-zone mesh: a three-node global control plane, `web` in zone east and `billing` in west.
#
#   docker compose up --wait        # or `make lab-up`, which reuses your local build
#   docker compose exec web curl -s http://billing.mesh/
#   docker compose exec global-1 higuma inspect zones
#   docker compose down --volumes
#
# See docs/guides/labs.md for the optional services in deploy/compose/.
name: higuma

x-pki: &pki pki:/etc/higuma/pki:ro
x-files: &files {type: bind, source: ./deploy/compose, target: /lab, read_only: true, bind: {create_host_path: false}}
x-container: &container
  image: higuma:${HIGUMA_TAG:-lab}
  pull_policy: never
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  logging: {driver: json-file, options: {max-size: 20m, max-file: "2"}}
x-server: &server
  <<: *container
  restart: unless-stopped
  stop_grace_period: 15s
  working_dir: /etc/higuma/pki
  sysctls: {net.ipv4.ip_forward: 0} # Never route between networks.
  depends_on: {credentials: {condition: service_completed_successfully}}
  healthcheck: &health {test: [CMD, ready, 127.0.0.1, "5680"], interval: 5s, timeout: 4s, retries: 30}
x-env: &env {HIGUMA_LOG: "${HIGUMA_LOG:-info}", HIGUMA_TLS_CA: /etc/higuma/pki/ca.pem}
x-control-plane-env: &control-plane-env
  <<: *env
  HIGUMA_DATA_DIR: /var/lib/higuma
  HIGUMA_SECRETS_KEY_FILE: /etc/higuma/pki/secrets.keys
  HIGUMA_DIAGNOSTICS_BIND: 0.0.0.0
  HIGUMA_LOCALHOST_IS_ADMIN: "true" # For the setup job. Only for a lab.
x-proxy-env: &proxy-env
  <<: *env
  HIGUMA_DIAGNOSTICS: 0.0.0.0:5680
  HIGUMA_ADMIN: 127.0.0.1:9901
  HIGUMA_CONCURRENCY: 1
  HIGUMA_DRAIN_TIME: 2s

services:
  # One-time jobs: generate certificates and tokens, then create the meshes.
  credentials:
    <<: *container
    build: {dockerfile: deploy/Dockerfile, target: higuma}
    labels: {higuma.role: setup}
    entrypoint: [bash, /lab/credentials, "${HIGUMA_NET:-172.30}"]
    volumes: ["pki:/etc/higuma/pki", *files]
    network_mode: none
  setup:
    <<: *container
    labels: {higuma.role: setup}
    command: apply -f /lab/meshes.yaml
    volumes: [*files]
    network_mode: service:global-1 # The plaintext REST API listens on loopback only.
    depends_on: {global-1: {condition: service_healthy}}

  # The global control plane.
  global-1: &global
    <<: *server
    labels: {higuma.role: global}
    command: global run --node-id 1 --raft-bind ${HIGUMA_NET:-172.30}.0.11 --tls-cert node-1.pem --tls-key node-1-key.pem
    environment:
      <<: *control-plane-env
      HIGUMA_CLUSTER_NAME: lab
      HIGUMA_BIND: 0.0.0.0
      HIGUMA_MEMBERS: 1=${HIGUMA_NET:-172.30}.0.11:5684,2=${HIGUMA_NET:-172.30}.0.12:5684,3=${HIGUMA_NET:-172.30}.0.13:5684
    volumes: ["global-1:/var/lib/higuma", *pki]
    networks:
      raft: {ipv4_address: "${HIGUMA_NET:-172.30}.0.11"}
      kds-east: {ipv4_address: "${HIGUMA_NET:-172.30}.1.11"}
      kds-west: {ipv4_address: "${HIGUMA_NET:-172.30}.2.11"}
  global-2:
    <<: *global
    command: global run --node-id 2 --raft-bind ${HIGUMA_NET:-172.30}.0.12 --tls-cert node-2.pem --tls-key node-2-key.pem
    volumes: ["global-2:/var/lib/higuma", *pki]
    networks:
      raft: {ipv4_address: "${HIGUMA_NET:-172.30}.0.12"}
      kds-east: {ipv4_address: "${HIGUMA_NET:-172.30}.1.12"}
      kds-west: {ipv4_address: "${HIGUMA_NET:-172.30}.2.12"}
  global-3:
    <<: *global
    command: global run --node-id 3 --raft-bind ${HIGUMA_NET:-172.30}.0.13 --tls-cert node-3.pem --tls-key node-3-key.pem
    volumes: ["global-3:/var/lib/higuma", *pki]
    networks:
      raft: {ipv4_address: "${HIGUMA_NET:-172.30}.0.13"}
      kds-east: {ipv4_address: "${HIGUMA_NET:-172.30}.1.13"}
      kds-west: {ipv4_address: "${HIGUMA_NET:-172.30}.2.13"}

  # Zone east: a control plane, a zone ingress, and an application with its sidecar.
  remote-east: &remote
    <<: *server
    labels: {higuma.role: remote, higuma.zone: east}
    command: remote run --zone east --tls-cert zone-east.pem --tls-key zone-east-key.pem
    environment: &remote-env
      <<: *control-plane-env
      HIGUMA_TOKEN_KEY: lab=public-key.pem
      HIGUMA_DNS_PORT: 53
      HIGUMA_BIND: ${HIGUMA_NET:-172.30}.11.10
      HIGUMA_GLOBAL: ${HIGUMA_NET:-172.30}.1.11,${HIGUMA_NET:-172.30}.1.12,${HIGUMA_NET:-172.30}.1.13
    volumes: ["remote-east:/var/lib/higuma", *pki]
    networks:
      zone-east: {ipv4_address: "${HIGUMA_NET:-172.30}.11.10"}
      kds-east: {ipv4_address: "${HIGUMA_NET:-172.30}.1.10"}
  ingress-east:
    <<: &proxy
      <<: *server
      image: higuma-proxy:${HIGUMA_TAG:-lab}
      user: "10002" # This user cannot read the control planes' keys.
      volumes: [*pki, *files]
    build: {dockerfile: deploy/Dockerfile, target: proxy}
    labels: {higuma.role: ingress, higuma.zone: east}
    command: ingress run --ingress-file /lab/ingress.yaml --zone-token-file east.token
      --dataplane-var name=ingress-east,address=${HIGUMA_NET:-172.30}.21.11
    environment: &east {<<: *proxy-env, HIGUMA_CP: "${HIGUMA_NET:-172.30}.11.10:5678"}
    networks:
      zone-east: {ipv4_address: "${HIGUMA_NET:-172.30}.11.11"}
      into-east: {ipv4_address: "${HIGUMA_NET:-172.30}.21.11"}
  web:
    <<: *server
    image: higuma-demo:${HIGUMA_TAG:-lab}
    build: {dockerfile: deploy/Dockerfile, target: demo}
    labels: {higuma.role: app, higuma.zone: east}
    command: demo-app --bind 0.0.0.0:8080 --service web --version v1 --zone east --instance web
      --upstream backend=http://backend.mesh --upstream billing=http://billing.mesh
    depends_on: {setup: {condition: service_completed_successfully}}
    healthcheck: {<<: *health, test: [CMD, ready, billing.mesh, "80", /]} # `--wait` covers cross-zone traffic.
    networks:
      zone-east: {ipv4_address: "${HIGUMA_NET:-172.30}.11.21"}
      into-west: {ipv4_address: "${HIGUMA_NET:-172.30}.22.21"}
  web-dp: &sidecar
    <<: *proxy
    labels: {higuma.role: proxy, higuma.zone: east}
    command: dp run --dataplane-file /lab/dataplane.yaml --dataplane-token-file web.token
      --dataplane-var mesh=default,name=web,service=web,version=v1,address=${HIGUMA_NET:-172.30}.11.21
    environment: *east
    network_mode: service:web
    entrypoint: [sh, /lab/sidecar]
    user: "0" # Only until the entrypoint has installed the redirect rules.
    cap_add: [NET_ADMIN, SETUID, SETGID]
    sysctls: {}

  # Zone west.
  remote-west:
    <<: *remote
    labels: {higuma.role: remote, higuma.zone: west}
    command: remote run --zone west --tls-cert zone-west.pem --tls-key zone-west-key.pem
    environment:
      <<: *remote-env
      HIGUMA_BIND: ${HIGUMA_NET:-172.30}.12.10
      HIGUMA_GLOBAL: ${HIGUMA_NET:-172.30}.2.11,${HIGUMA_NET:-172.30}.2.12,${HIGUMA_NET:-172.30}.2.13
    volumes: ["remote-west:/var/lib/higuma", *pki]
    networks:
      zone-west: {ipv4_address: "${HIGUMA_NET:-172.30}.12.10"}
      kds-west: {ipv4_address: "${HIGUMA_NET:-172.30}.2.10"}
  ingress-west:
    <<: *proxy
    labels: {higuma.role: ingress, higuma.zone: west}
    command: ingress run --ingress-file /lab/ingress.yaml --zone-token-file west.token
      --dataplane-var name=ingress-west,address=${HIGUMA_NET:-172.30}.22.11
    environment: &west {<<: *proxy-env, HIGUMA_CP: "${HIGUMA_NET:-172.30}.12.10:5678"}
    networks:
      zone-west: {ipv4_address: "${HIGUMA_NET:-172.30}.12.11"}
      into-west: {ipv4_address: "${HIGUMA_NET:-172.30}.22.11"}
  billing:
    <<: *server
    image: higuma-demo:${HIGUMA_TAG:-lab}
    labels: {higuma.role: app, higuma.zone: west}
    command: demo-app --bind 0.0.0.0:8080 --service billing --version v1 --zone west --instance billing
      --upstream backend=http://backend.mesh
    healthcheck: {<<: *health, test: [CMD, ready, 127.0.0.1, "8080", /]}
    networks:
      zone-west: {ipv4_address: "${HIGUMA_NET:-172.30}.12.22"}
      into-east: {ipv4_address: "${HIGUMA_NET:-172.30}.21.22"}
  billing-dp:
    <<: *sidecar
    labels: {higuma.role: proxy, higuma.zone: west}
    command: dp run --dataplane-file /lab/dataplane.yaml --dataplane-token-file billing.token
      --dataplane-var mesh=default,name=billing,service=billing,version=v1,address=${HIGUMA_NET:-172.30}.12.22
    environment: *west
    network_mode: service:billing

# A zone reaches only the global nodes (kds-*) and the other zone's ingress (into-*).
networks:
  raft: {internal: true, ipam: {config: [subnet: "${HIGUMA_NET:-172.30}.0.0/24"]}}
  kds-east: {internal: true, ipam: {config: [subnet: "${HIGUMA_NET:-172.30}.1.0/24"]}}
  kds-west: {internal: true, ipam: {config: [subnet: "${HIGUMA_NET:-172.30}.2.0/24"]}}
  into-east: {internal: true, ipam: {config: [subnet: "${HIGUMA_NET:-172.30}.21.0/24"]}}
  into-west: {internal: true, ipam: {config: [subnet: "${HIGUMA_NET:-172.30}.22.0/24"]}}
  # Not internal, because Docker does not forward DNS queries from internal networks.
  zone-east: {ipam: {config: [subnet: "${HIGUMA_NET:-172.30}.11.0/24"]}}
  zone-west: {ipam: {config: [subnet: "${HIGUMA_NET:-172.30}.12.0/24"]}}

volumes: {pki: {}, global-1: {}, global-2: {}, global-3: {}, remote-east: {}, remote-west: {}}
