# Without values, the chart installs a standalone zone. Install at most one release per namespace.

# Added to the release's pods and objects, except for CRDs, volume claims and admission policies.
commonLabels: {}

image:
  # The target `proxy` of deploy/Dockerfile. It serves all components and the sidecars.
  repository: higuma-proxy
  # Defaults to the chart's appVersion.
  tag: ""
  # Pins the image, as sha256:….
  digest: ""
  pullPolicy: IfNotPresent
  # As [{name: …}]. Pods with sidecars get them too, so their namespaces need Secrets of the same names.
  pullSecrets: []

controlPlane:
  # zone, or global for a three-node global control plane.
  mode: zone
  zone: default
  # The global control plane of a zone, as HOST:PORT[,HOST:PORT]. If empty, the zone is standalone.
  kdsGlobalAddress: ""
  # The replicas of a zone: 1 or 3. Changing it later needs a backup and a restore, as docs/guides/kubernetes.md describes.
  replicas: 1
  # The name of the multi-zone deployment in its certificates.
  clusterName: default
  defaults:
    skipMeshCreation: false
  # Namespaces whose objects have an administrator's rights, besides that of the release.
  systemNamespaces: []
  # What an application's namespace may make its own proxies do. It can also have files and code.
  namespaceCapabilities: [addresses, local-addresses]
  # Limits, as in [namespace.services=500, namespace/shop.policies=2MiB].
  quotas: []
  tls:
    # Further addresses and DNS names for the certificate. That of a load balancer is added automatically.
    extraNames: []
    lifetime: 365d
    # The first certificate of a zone that has a global, from `higuma generate zone-credentials`.
    join: {ca: "", cert: "", key: ""}
  # The Service of the REST API and of the proxies. Add an external address to tls.extraNames.
  service:
    type: ClusterIP
    labels: {}
    annotations: {}
    externalTrafficPolicy: ""
    loadBalancerClass: ""
    loadBalancerIP: ""
    loadBalancerSourceRanges: []
  # The Service through which zones reach a global control plane.
  globalZoneSyncService:
    type: LoadBalancer
    port: 5685
    # 0 lets Kubernetes choose.
    nodePort: 0
    labels: {}
    annotations: {}
    externalTrafficPolicy: ""
    loadBalancerClass: ""
    loadBalancerIP: ""
    loadBalancerSourceRanges: []
  persistence:
    size: 2Gi
    # Empty for the default class.
    storageClass: ""
  # Stop the control plane but keep its pods and volumes, to restore a backup.
  maintenance: false
  # For files such as a roles file or a secrets key.
  extraVolumes: []
  extraVolumeMounts: []
  # Further flags, as in {HIGUMA_STATE_QUOTA: 1GiB}.
  envVars: {}
  resources:
    requests: {cpu: 100m, memory: 128Mi}
  podDisruptionBudget: {enabled: true, maxUnavailable: 1}
  podLabels: {}
  podAnnotations: {}
  affinity: {}
  # Defaults to spreading over nodes. A constraint without a labelSelector selects the component's pods of the same rollout.
  topologySpreadConstraints: []
  # The next three are also the defaults of the injector, the ingress, the egress and the backups.
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""

injector:
  replicas: 2
  # With Ignore, pods start outside the mesh while no injector runs.
  failurePolicy: Fail
  resources:
    requests: {cpu: 10m, memory: 32Mi}
  envVars: {}
  podDisruptionBudget: {enabled: true, maxUnavailable: 1}
  podLabels: {}
  podAnnotations: {}
  affinity: {}
  topologySpreadConstraints: []
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""

sidecar:
  tokenExpirationSeconds: 172800
  # Close the connections of denied HTTP callers instead of answering 403. Applies to new pods.
  closeDeniedConnections: false
  resources:
    requests: {cpu: 20m, memory: 48Mi}
  # Used only where a ResourceQuota requires a limit that no LimitRange, ContainerPatch or `resources` sets.
  # Without such a quota, they also replace a LimitRange's smaller defaults for the sidecar, as far as that allows.
  quotaLimits: {cpu: 1000m, memory: 512Mi}

cni:
  # Redirect traffic with a chained CNI plugin, so that pods can meet the Pod Security level restricted.
  enabled: false
  # Give new pods the privileged init container again, while the plugin still serves the others. Set it before removing the plugin.
  draining: false
  # The container runtime's directories for plugins, network configurations and network namespaces.
  binDir: /opt/cni/bin
  netDir: /etc/cni/net.d
  netnsDir: /var/run/netns
  # Pods with injection cannot start on other nodes.
  nodeSelector: {kubernetes.io/os: linux}
  affinity: {}
  priorityClassName: system-node-critical
  podLabels: {}
  podAnnotations: {}
  resources:
    requests: {cpu: 10m, memory: 32Mi}

podSecurity:
  # Confine the pods of the namespaces with the label higuma.io/pod-security=baseline. Requires Kubernetes 1.30.
  enabled: false
  # Run the chart's pods beside tenants, who can then keep them from restarting, instead of on the nodes with the label
  # and the taint higuma.io/dedicated.
  sharedNodes: false

ingress:
  enabled: false
  replicas: 2
  # Where other zones reach the ingress. Defaults to its load balancer, or to its node with NodePort.
  publicAddress: ""
  publicPort: 0
  # How long open connections may continue after a pod is deleted.
  drainSeconds: 30
  service:
    type: LoadBalancer
    port: 10001
    nodePort: 0
    labels: {}
    annotations: {}
    externalTrafficPolicy: ""
    loadBalancerClass: ""
    loadBalancerIP: ""
    loadBalancerSourceRanges: []
  resources:
    requests: {cpu: 50m, memory: 64Mi}
  envVars: {}
  podDisruptionBudget: {enabled: true, maxUnavailable: 1}
  podLabels: {}
  podAnnotations: {}
  affinity: {}
  topologySpreadConstraints: []
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""

# A mesh uses it once it sets routing.zoneEgress.
egress:
  enabled: false
  replicas: 2
  drainSeconds: 30
  # Close the connections of denied HTTP callers instead of answering 403.
  closeDeniedConnections: false
  resources:
    requests: {cpu: 50m, memory: 64Mi}
  envVars: {}
  podDisruptionBudget: {enabled: true, maxUnavailable: 1}
  podLabels: {}
  podAnnotations: {}
  affinity: {}
  topologySpreadConstraints: []
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""

rbac:
  # Let the roles view, edit and admin cover the policies and MeshServices of their namespaces.
  aggregate: true

# Either kind of discovery also exposes the metrics of the ingress and the egress, without authentication.
metrics:
  # Add prometheus.io annotations to pods.
  annotations: false
  # Requires the Prometheus Operator.
  podMonitor:
    enabled: false
    interval: 30s
    labels: {}
  # Include the sidecars. They need a MeshMetric with a Prometheus backend on its default port.
  sidecars: true

# Scheduled backups of a standalone zone or a global control plane. They contain private keys.
backup:
  enabled: false
  schedule: "0 * * * *"
  # The number of files to keep.
  keep: 168
  # Any volume source, such as {persistentVolumeClaim: {claimName: backups}}.
  volume: {}
  resources:
    requests: {cpu: 10m, memory: 32Mi}
  podLabels: {}
  podAnnotations: {}
  affinity: {}
  topologySpreadConstraints: []
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
