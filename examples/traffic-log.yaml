# The proxies of web log every call that they make. Prefer MeshAccessLog in a new mesh.
type: TrafficLog
mesh: default
name: web
sources:
- match: {kuma.io/service: web}
destinations:
- match: {kuma.io/service: '*'}
conf:
  backend: file # One of the Mesh's logging backends. Omit to use its defaultBackend.
