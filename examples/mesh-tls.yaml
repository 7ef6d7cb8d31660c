# Require TLS 1.3 between proxies.
type: MeshTLS
mesh: default
name: all
spec:
  rules:
  - default: {tlsVersion: {min: TLS13}}
