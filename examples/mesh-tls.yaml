# Require TLS 1.3 between proxies. In a mesh with traffic, first apply it with `max` instead of `min`.
type: MeshTLS
mesh: default
name: all
spec:
  rules:
  - default: {tlsVersion: {min: TLS13}}
