# Name a collector for other policies.
type: MeshOpenTelemetryBackend
mesh: default
name: main
spec:
  endpoint: {address: otel.example.com, port: 4317}
