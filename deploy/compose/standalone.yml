# Adds zone solo, which has no global control plane and accepts policies through its own REST API.
#
#   docker compose -f docker-compose.yml -f deploy/compose/standalone.yml up --wait

services:
  remote-solo:
    extends: {file: docker-compose.yml, service: remote-east}
    labels: &zone {higuma.zone: solo}
    command: remote run --zone solo --tls-cert zone-solo.pem --tls-key zone-solo-key.pem
    environment: {HIGUMA_BIND: "${HIGUMA_NET:-172.30}.13.10", HIGUMA_GLOBAL: !reset null}
    volumes: ["remote-solo:/var/lib/higuma"]
    networks: !override {zone-solo: {ipv4_address: "${HIGUMA_NET:-172.30}.13.10"}}
  setup-solo:
    extends: {file: docker-compose.yml, service: setup}
    labels: *zone
    network_mode: service:remote-solo
    depends_on: !override {remote-solo: {condition: service_healthy}}
  solo-web:
    extends: {file: docker-compose.yml, service: billing}
    labels: *zone
    command: demo-app --bind 0.0.0.0:8080 --service web --version v1 --zone solo --instance solo-web
      --upstream backend=http://backend.mesh
    depends_on: {setup-solo: {condition: service_completed_successfully}}
    networks: !override {zone-solo: {ipv4_address: "${HIGUMA_NET:-172.30}.13.21"}}
  solo-web-dp:
    extends: {file: docker-compose.yml, service: billing-dp}
    labels: *zone
    environment: {HIGUMA_CP: "${HIGUMA_NET:-172.30}.13.10:5678"}
    command: dp run --dataplane-file /lab/dataplane.yaml --dataplane-token-file solo-web.token
      --dataplane-var mesh=default,name=solo-web,service=web,version=v1,address=${HIGUMA_NET:-172.30}.13.21
    network_mode: service:solo-web
  solo-backend:
    extends: {file: docker-compose.yml, service: billing}
    labels: *zone
    command: demo-app --bind 0.0.0.0:8080 --service backend --version v1 --zone solo --instance solo-backend
    depends_on: {setup-solo: {condition: service_completed_successfully}}
    networks: !override {zone-solo: {ipv4_address: "${HIGUMA_NET:-172.30}.13.22"}}
  solo-backend-dp:
    extends: {file: docker-compose.yml, service: billing-dp}
    labels: *zone
    environment: {HIGUMA_CP: "${HIGUMA_NET:-172.30}.13.10:5678"}
    command: dp run --dataplane-file /lab/dataplane.yaml --dataplane-token-file solo-backend.token
      --dataplane-var mesh=default,name=solo-backend,service=backend,version=v1,address=${HIGUMA_NET:-172.30}.13.22
    network_mode: service:solo-backend

networks:
  zone-solo: {ipam: {config: [subnet: "${HIGUMA_NET:-172.30}.13.0/24"]}}

volumes: {remote-solo: {}}
