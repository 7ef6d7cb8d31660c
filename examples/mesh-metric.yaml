# Serve the metrics of all proxies to Prometheus.
type: MeshMetric
mesh: default
name: all
spec:
  default:
    backends: [{type: Prometheus, prometheus: {port: 5670}}]
