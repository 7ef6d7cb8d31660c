{{- /* The roles that administrators give to users. */ -}}
{{- $namespace := toJson .Release.Namespace }}
{{- range $name := list "higuma-admin" "higuma-viewer" }}
---
# The REST API accepts this account's tokens. The chart gives it no rights in Kubernetes.
apiVersion: v1
kind: ServiceAccount
metadata: {name: {{ $name }}, namespace: {{ $namespace }}, labels: {{ template "higuma.labels" $ }}}
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: {{ $name }}, namespace: {{ $namespace }}, labels: {{ template "higuma.labels" $ }}}
rules:
  - {apiGroups: [""], resources: [serviceaccounts/token], resourceNames: [{{ $name }}], verbs: [create]}
  {{- $pods := toJson (list "higuma-control-plane-0" "higuma-control-plane-1" "higuma-control-plane-2") }}
  - {apiGroups: [""], resources: [pods], resourceNames: {{ $pods }}, verbs: [get]}
  - {apiGroups: [""], resources: [pods/portforward], resourceNames: {{ $pods }}, verbs: [get, create]}
{{- end }}
{{- $read := list "get" "list" "watch" }}
{{- $write := list "get" "list" "watch" "create" "update" "patch" "delete" "deletecollection" }}
{{- range $role, $verbs := dict "view" $read "edit" $write }}
{{- $labels := dict "app.kubernetes.io/name" "higuma" }}
{{- if and $.Values.rbac.aggregate (eq $.Values.controlPlane.mode "zone") }}
{{- $labels = mergeOverwrite $labels (dict (printf "rbac.authorization.k8s.io/aggregate-to-%s" $role) "true") }}
{{- end }}
---
# The category kuma-policies. The other kinds affect whole meshes, and can contain private keys.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: higuma-{{ $.Release.Namespace }}-{{ $role }}
  labels: {{ toJson (mergeOverwrite $labels $.Values.commonLabels) }}
rules:
  - apiGroups: [kuma.io]
    verbs: {{ toJson $verbs }}
    resources:
      - meshaccesslogs
      - meshcircuitbreakers
      - meshfaultinjections
      - meshhealthchecks
      - meshhttproutes
      - meshloadbalancingstrategies
      - meshmetrics
      - meshpassthroughs
      - meshproxypatches
      - meshratelimits
      - meshretries
      - meshservices
      - meshtcproutes
      - meshtimeouts
      - meshtlses
      - meshtraces
      - meshtrafficpermissions
{{- end }}
