type: Mesh
name: default
mtls: {enabledBackend: ca-1, backends: [{name: ca-1, type: builtin}]}
---
type: ZoneIngress
name: east-1
zone: east
networking: {address: 10.9.0.1, port: 10001}
