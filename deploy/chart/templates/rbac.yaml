{{- $namespace := toJson .Release.Namespace }}
{{- $isGlobal := eq .Values.controlPlane.mode "global" }}
{{- $ownsMeshes := not .Values.controlPlane.kdsGlobalAddress }}
{{- $clusterWide := printf "higuma-%s" .Release.Namespace }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: {{ $clusterWide }}-control-plane, labels: {{ template "higuma.labels" $ }}}
rules:
  - {apiGroups: [kuma.io], resources: ["*"], verbs: [get, list, watch]}
  - {apiGroups: [kuma.io], resources: ["*/status"], verbs: [patch]}
  # Its UID identifies the cluster.
  - {apiGroups: [""], resources: [namespaces], resourceNames: [kube-system], verbs: [get]}
  - {nonResourceURLs: [/.well-known/openid-configuration, /openid/v1/jwks], verbs: [get]}
  {{- if not $isGlobal }}
  - {apiGroups: [""], resources: [namespaces, pods, services], verbs: [get, list, watch]}
  - {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [get, list, watch]}
  {{- end }}
  {{- if and $ownsMeshes (not .Values.controlPlane.defaults.skipMeshCreation) }}
  - {apiGroups: [kuma.io], resources: [meshes], verbs: [create]}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: higuma-control-plane, namespace: {{ $namespace }}, labels: {{ template "higuma.labels" $ }}}
rules:
  {{- if $ownsMeshes }}
  - {apiGroups: [""], resources: [secrets], verbs: [list, watch]}
  {{- end }}
  {{- if not $isGlobal }}
  # A zone annotates its own pods and Service, to find out whether its watches are current.
  - {apiGroups: [""], resources: [services/status], resourceNames: [higuma-control-plane], verbs: [patch]}
  - apiGroups: [""]
    resources: [pods/status]
    resourceNames: [higuma-control-plane-0, higuma-control-plane-1, higuma-control-plane-2]
    verbs: [patch]
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: {{ $clusterWide }}-injector, labels: {{ template "higuma.labels" $ }}}
rules:
  - {apiGroups: [""], resources: [namespaces], verbs: [get]}
  {{- if $ownsMeshes }}
  - {apiGroups: [kuma.io], resources: [meshes], verbs: [get]}
  {{- end }}
  {{- if not $isGlobal }}
  - {apiGroups: [""], resources: [resourcequotas, limitranges], verbs: [list]}
  {{- end }}
  - apiGroups: [admissionregistration.k8s.io]
    resources: [validatingwebhookconfigurations, mutatingwebhookconfigurations]
    resourceNames: [{{ $clusterWide }}, zzz-{{ $clusterWide }}]
    verbs: [get, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: higuma-injector, namespace: {{ $namespace }}, labels: {{ template "higuma.labels" $ }}}
rules:
  - {apiGroups: [""], resources: [secrets], verbs: [create]}
  - {apiGroups: [""], resources: [secrets], resourceNames: [higuma-ca, higuma-tls], verbs: [get, update]}
  - {apiGroups: [""], resources: [secrets], resourceNames: [higuma-join], verbs: [get]}
  {{- if $ownsMeshes }}
  - {apiGroups: [kuma.io], resources: [meshidentities], verbs: [list]}
  {{- end }}
  {{- if $isGlobal }}
  - {apiGroups: [""], resources: [services], resourceNames: [higuma-global-zone-sync], verbs: [get]}
  {{- else }}
  - {apiGroups: [kuma.io], resources: [containerpatches], verbs: [get]}
  {{- end }}
{{- range $name := list "control-plane" "injector" }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: higuma-{{ $name }}, namespace: {{ $namespace }}, labels: {{ template "higuma.labels" $ }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: {{ $clusterWide }}-{{ $name }}, labels: {{ template "higuma.labels" $ }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $clusterWide }}-{{ $name }}}
subjects: [{kind: ServiceAccount, name: higuma-{{ $name }}, namespace: {{ $namespace }}}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: higuma-{{ $name }}, namespace: {{ $namespace }}, labels: {{ template "higuma.labels" $ }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: higuma-{{ $name }}}
subjects: [{kind: ServiceAccount, name: higuma-{{ $name }}, namespace: {{ $namespace }}}]
{{- end }}
---
# Any pod can fill the API server's priority level for service accounts, with requests that it never finishes.
apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: PriorityLevelConfiguration
metadata: {name: {{ $clusterWide }}, labels: {{ template "higuma.labels" $ }}}
spec:
  type: Limited
  limited: {nominalConcurrencyShares: 20, lendablePercent: 0, limitResponse: {type: Queue, queuing: {queues: 16, handSize: 4, queueLengthLimit: 100}}}
---
apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: FlowSchema
metadata: {name: {{ $clusterWide }}, labels: {{ template "higuma.labels" $ }}}
spec:
  priorityLevelConfiguration: {name: {{ $clusterWide }}}
  matchingPrecedence: 1000
  distinguisherMethod: {type: ByUser}
  rules:
    - subjects:
        - {kind: ServiceAccount, serviceAccount: {name: higuma-control-plane, namespace: {{ $namespace }}}}
        - {kind: ServiceAccount, serviceAccount: {name: higuma-injector, namespace: {{ $namespace }}}}
      resourceRules: [{verbs: ["*"], apiGroups: ["*"], resources: ["*"], namespaces: ["*"], clusterScope: true}]
      nonResourceRules: [{verbs: ["*"], nonResourceURLs: ["*"]}]
