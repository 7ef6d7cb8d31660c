# The optional values of the chart, for a standalone zone.
commonLabels: {team: platform}
metrics: {annotations: true}
controlPlane:
  podLabels: {tier: control}
  nodeSelector: {kubernetes.io/os: linux}
  topologySpreadConstraints: [{maxSkew: 2, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: DoNotSchedule}]
  service: {labels: {tier: control}}
  extraVolumes: [{name: backups, persistentVolumeClaim: {claimName: backups}}]
  extraVolumeMounts: [{name: backups, mountPath: /backups}]
injector:
  replicas: 1
  podDisruptionBudget: {enabled: false}
ingress:
  enabled: true
  replicas: 1
  drainSeconds: 0
  publicAddress: 10.200.0.2
  nodeSelector: {role: edge}
  podAnnotations: {example.com/owner: edge}
  service: {port: 443, externalTrafficPolicy: Local, loadBalancerSourceRanges: [10.200.0.0/24]}
egress:
  enabled: true
  replicas: 1
  drainSeconds: 0
  envVars: {HIGUMA_CONCURRENCY: 1}
  affinity:
    nodeAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        nodeSelectorTerms: [{matchExpressions: [{key: role, operator: Exists}]}]
backup:
  enabled: true
  schedule: 0 0 29 2 *
  keep: 1
  volume: {persistentVolumeClaim: {claimName: backups}}
