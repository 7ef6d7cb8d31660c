# A mesh with mTLS. Traffic is denied unless a permission allows it.
type: Mesh
name: default
mtls:
  enabledBackend: ca-1
  backends:
  - name: ca-1
    type: builtin # The control plane generates the CA.
    mode: STRICT # PERMISSIVE also accepts plaintext, which helps during a migration.
metrics:
  enabledBackend: prometheus
  backends:
  - name: prometheus
    type: prometheus
    conf:
      port: 5670 # Each proxy serves /metrics on this port.
      skipMTLS: true # Prometheus runs outside the mesh.
logging: # Used only by TrafficLog.
  defaultBackend: file
  backends:
  - name: file
    type: file
    conf: {path: /tmp/access.log}
tracing: # Used only by TrafficTrace.
  defaultBackend: zipkin
  backends:
  - name: zipkin
    type: zipkin
    sampling: 100
    conf: {url: 'http://zipkin.example.com:9411/api/v2/spans'}
