# Based on Kuma's Kubernetes quickstart.
apiVersion: v1
kind: Namespace
metadata: {name: shop}
---
apiVersion: kuma.io/v1alpha1
kind: Mesh
metadata: {name: default}
spec:
  mtls:
    enabledBackend: ca-1
    backends:
    - name: ca-1
      type: builtin
      dpCert: {rotation: {expiration: 1d}}
      conf: {caCert: {RSAbits: 2048, expiration: 10y}}
  networking: {outbound: {passthrough: true}}
  logging: {defaultBackend: file, backends: [{name: file, type: file, conf: {path: /dev/stdout}}]}
  metrics:
    enabledBackend: prometheus-1
    backends:
    - name: prometheus-1
      type: prometheus
      conf:
        skipMTLS: true
        aggregate: [{name: sidecar, address: $SIDECAR, port: 5680}]
  constraints:
    dataplaneProxy: {restrictions: [{tags: {legacy: '*'}}]}
---
apiVersion: kuma.io/v1alpha1
kind: MeshTrafficPermission
metadata: {name: all, namespace: kuma-system, labels: {kuma.io/mesh: default}}
spec:
  targetRef: {kind: Mesh}
  from: [{targetRef: {kind: Mesh}, default: {action: Allow}}]
