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
