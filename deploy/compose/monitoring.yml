# Adds Prometheus at http://127.0.0.1:9090 and Grafana at http://127.0.0.1:3000.
#
#   docker compose -f docker-compose.yml -f deploy/compose/monitoring.yml up --wait

services:
  prometheus:
    image: ${HIGUMA_PROMETHEUS:-prom/prometheus:v2.55.1}
    restart: unless-stopped
    cap_drop: [ALL]
    labels: {higuma.role: monitoring}
    command: --config.file=/etc/prometheus/prometheus.yml --storage.tsdb.path=/prometheus --storage.tsdb.retention.time=2d
    healthcheck: {test: [CMD, promtool, query, instant, "http://127.0.0.1:9090", "vector(1)"], interval: 5s, retries: 30}
    volumes:
    - ./deploy/compose/prometheus.yaml:/etc/prometheus/prometheus.yml:ro
    - ./deploy/prometheus/alerts.yml:/etc/prometheus/alerts.yml:ro
    - prometheus:/prometheus
    ports: ["127.0.0.1:${HIGUMA_PROMETHEUS_PORT:-9090}:9090"]
    networks: [monitoring, raft, zone-east, zone-west]
  grafana:
    image: ${HIGUMA_GRAFANA:-grafana/grafana:11.4.0}
    restart: unless-stopped
    cap_drop: [ALL]
    labels: {higuma.role: monitoring}
    depends_on: {prometheus: {condition: service_healthy}}
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true" # The port is published on loopback only.
      GF_AUTH_ANONYMOUS_ORG_ROLE: Viewer
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/higuma/dashboards/higuma.json
    volumes:
    - ./deploy/grafana/provisioning:/etc/grafana/provisioning:ro
    - ./deploy/grafana/dashboards:/etc/higuma/dashboards:ro
    - grafana:/var/lib/grafana
    ports: ["127.0.0.1:${HIGUMA_GRAFANA_PORT:-3000}:3000"]
    networks: [monitoring]

networks: {monitoring: {}}

volumes: {prometheus: {}, grafana: {}}
