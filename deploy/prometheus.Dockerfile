# Debian's Prometheus, for machines that cannot pull prom/prometheus:
#
#   docker build -t higuma-prometheus - < deploy/prometheus.Dockerfile
#   HIGUMA_PROMETHEUS=higuma-prometheus \
#     docker compose -f docker-compose.yml -f deploy/compose/monitoring.yml up --wait prometheus
ARG BASE=debian:bookworm-slim
FROM ${BASE}
RUN apt-get update && apt-get install -y --no-install-recommends prometheus \
    && rm -rf /var/lib/apt/lists/* && install -d -o nobody -g nogroup /prometheus
USER nobody
ENTRYPOINT ["prometheus"]
