# Trace 10% of the requests.
type: MeshTrace
mesh: default
name: all
spec:
  default:
    backends: [{type: OpenTelemetry, openTelemetry: {endpoint: otel.example.com:4317}}]
    sampling: {random: 10}
