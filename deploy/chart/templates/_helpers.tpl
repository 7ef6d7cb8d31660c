{{- /*
`higuma install control-plane` renders these templates without Helm, so they use only Go's built-in
functions, toJson, dict, join, list, mergeOverwrite, repeat, fail and lookup, which finds nothing there.
Nothing is random, and there are no hooks.
*/ -}}

{{- define "higuma.image" -}}
{{- $image := printf "%s:%s" .Values.image.repository (or .Values.image.tag .Chart.AppVersion) }}
{{- with .Values.image.digest }}
{{- if or (ne (len .) 71) (ne (printf "%.7s" .) "sha256:") }}
{{- fail "image.digest must be sha256: and 64 hexadecimal digits" }}
{{- end }}
{{- $image = printf "%s@%s" $image . }}
{{- end }}
{{- toJson $image }}
{{- end -}}

{{- /* The argument is the component's name. */ -}}
{{- define "higuma.selector" -}}
app.kubernetes.io/name: higuma, app.kubernetes.io/component: {{ . }}
{{- end -}}

{{- define "higuma.labels" -}}
{{ toJson (mergeOverwrite (dict "app.kubernetes.io/name" "higuma") .Values.commonLabels) }}
{{- end -}}

{{- /*
The argument of the next three is a component: a dict of the chart's `root`, the component's `name` and `values`, and
optionally the `labels` and `annotations` that its pods need.
*/ -}}
{{- define "higuma.budget" }}
{{- if .values.podDisruptionBudget.enabled }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: higuma-{{ .name }}, namespace: {{ toJson .root.Release.Namespace }}, labels: {{ template "higuma.labels" .root }}}
spec:
  maxUnavailable: {{ toJson .values.podDisruptionBudget.maxUnavailable }}
  selector: {matchLabels: { {{- template "higuma.selector" .name -}} }}
{{- end }}
{{- end -}}

{{- define "higuma.podMetadata" -}}
{{- $labels := dict "app.kubernetes.io/name" "higuma" "app.kubernetes.io/component" .name "kuma.io/sidecar-injection" "disabled" }}
{{- $labels = mergeOverwrite $labels (or (index . "labels") (dict)) }}
{{- $own := mergeOverwrite (dict) .root.Values.commonLabels .values.podLabels }}
{{- range $name, $_ := $own }}
{{- if index $labels $name }}
{{- fail (printf "the chart sets the label %s: remove it from commonLabels and podLabels" $name) }}
{{- end }}
{{- end }}
{{- $annotations := or (index . "annotations") (dict) }}
{{- if and .root.Values.metrics.annotations (eq .name "control-plane" "ingress" "egress") }}
{{- $annotations = mergeOverwrite $annotations (dict "prometheus.io/scrape" "true" "prometheus.io/port" "5680") }}
{{- end }}
{{- toJson (dict "labels" (mergeOverwrite $own $labels) "annotations" (mergeOverwrite $annotations .values.podAnnotations)) }}
{{- end -}}

{{- define "higuma.pod" }}
      {{- $shared := .root.Values.controlPlane }}
      {{- $isDedicated := and .root.Values.podSecurity.enabled (not .root.Values.podSecurity.sharedNodes) }}
      {{- $nodeSelector := or .values.nodeSelector $shared.nodeSelector }}
      {{- if $isDedicated }}
      {{- $nodeSelector = mergeOverwrite (dict) $nodeSelector (dict "higuma.io/dedicated" "true") }}
      {{- end }}
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      imagePullSecrets: {{ toJson .root.Values.image.pullSecrets }}
      nodeSelector: {{ toJson $nodeSelector }}
      {{- with .values.affinity }}
      affinity: {{ toJson . }}
      {{- end }}
      {{- $tolerations := or .values.tolerations $shared.tolerations }}
      {{- if $isDedicated }}
      tolerations:
        - {key: higuma.io/dedicated, operator: Exists}
        {{- range $tolerations }}
        - {{ toJson . }}
        {{- end }}
      {{- else }}
      tolerations: {{ toJson $tolerations }}
      {{- end }}
      priorityClassName: {{ toJson (or .values.priorityClassName $shared.priorityClassName) }}
      topologySpreadConstraints:
        {{- $selector := dict "matchLabels" (dict "app.kubernetes.io/name" "higuma" "app.kubernetes.io/component" .name) }}
        {{- $byNode := dict "maxSkew" 1 "topologyKey" "kubernetes.io/hostname" "whenUnsatisfiable" "ScheduleAnyway" }}
        {{- /* Counting the old pods of a rollout could put all the new ones on one node. */}}
        {{- $ownPods := dict "labelSelector" $selector "matchLabelKeys" (list "pod-template-hash") }}
        {{- range or .values.topologySpreadConstraints (list $byNode) }}
        {{- if index . "labelSelector" }}
        - {{ toJson . }}
        {{- else }}
        - {{ toJson (mergeOverwrite (dict) $ownPods .) }}
        {{- end }}
        {{- end }}
{{- end -}}

{{- /* A Service up to its ports. The argument is a dict of the chart's `root`, and the Service's `name`, `component` and `values`. */ -}}
{{- define "higuma.service" }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .name }}
  namespace: {{ toJson .root.Release.Namespace }}
  labels: {{ toJson (mergeOverwrite (dict "app.kubernetes.io/name" "higuma") .root.Values.commonLabels .values.labels) }}
  annotations: {{ toJson .values.annotations }}
spec:
  type: {{ .values.type }}
  selector: { {{- template "higuma.selector" .component -}} }
  {{- range $field := list "externalTrafficPolicy" "loadBalancerClass" "loadBalancerIP" "loadBalancerSourceRanges" }}
  {{- with index $.values $field }}
  {{ $field }}: {{ toJson . }}
  {{- end }}
  {{- end }}
{{- end -}}

{{- define "higuma.envVars" }}
            {{- range $name, $value := . }}
            {{- $json := toJson $value }}
            {{- $isText := eq $json (toJson (print $value)) }}
            - {name: {{ toJson $name }}, value: {{ if $isText }}{{ $json }}{{ else }}{{ toJson $json }}{{ end }}}
            {{- end }}
{{- end -}}

{{- define "higuma.container" }}
          image: {{ template "higuma.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
{{- end -}}

{{- /* The variables that the control plane and the injector share. */ -}}
{{- define "higuma.role" }}
            - {name: HIGUMA_KUBERNETES_NAMESPACE, value: {{ toJson .Release.Namespace }}}
            - {name: HIGUMA_CLUSTER_NAME, value: {{ toJson .Values.controlPlane.clusterName }}}
            {{- if eq .Values.controlPlane.mode "zone" }}
            - {name: HIGUMA_ZONE, value: {{ toJson .Values.controlPlane.zone }}}
            {{- end }}
            {{- with .Values.controlPlane.kdsGlobalAddress }}
            - {name: HIGUMA_GLOBAL, value: {{ toJson . }}}
            {{- end }}
            {{- with .Values.controlPlane.systemNamespaces }}
            - {name: HIGUMA_SYSTEM_NAMESPACES, value: {{ join "," . | toJson }}}
            {{- end }}
            - {name: HIGUMA_NAMESPACE_CAPABILITIES, value: {{ or (join "," .Values.controlPlane.namespaceCapabilities) "none" | toJson }}}
            {{- with .Values.controlPlane.quotas }}
            - {name: HIGUMA_QUOTA, value: {{ join "," . | toJson }}}
            {{- end }}
{{- end -}}
