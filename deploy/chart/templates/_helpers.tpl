{{- /*
`higuma install control-plane` renders these templates without Helm, so they use only Go's built-in
functions, toJson, list, fail and lookup, which finds nothing there. Nothing is random, and there are no hooks.
*/ -}}

{{- define "higuma.image" -}}
{{ toJson (printf "%s:%s" .Values.image.repository (or .Values.image.tag .Chart.AppVersion)) }}
{{- end -}}

{{- /* The argument of the next three is the component's name. */ -}}
{{- define "higuma.selector" -}}
app.kubernetes.io/name: higuma, app.kubernetes.io/component: {{ . }}
{{- end -}}

{{- define "higuma.spread" -}}
[{maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: ScheduleAnyway, labelSelector: {matchLabels: { {{- template "higuma.selector" . -}} }}}]
{{- end -}}

{{- define "higuma.budget" -}}
{maxUnavailable: 1, selector: {matchLabels: { {{- template "higuma.selector" . -}} }}}
{{- end -}}

{{- define "higuma.pod" }}
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      nodeSelector: {{ toJson .Values.controlPlane.nodeSelector }}
      {{- if and .Values.podSecurity.enabled (not .Values.podSecurity.sharedNodes) }}
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms: [{matchExpressions: [{key: higuma.io/dedicated, operator: In, values: ["true"]}]}]
      tolerations:
        - {key: higuma.io/dedicated, operator: Exists}
        {{- range .Values.controlPlane.tolerations }}
        - {{ toJson . }}
        {{- end }}
      {{- else }}
      tolerations: {{ toJson .Values.controlPlane.tolerations }}
      {{- end }}
      priorityClassName: {{ toJson .Values.controlPlane.priorityClassName }}
{{- end -}}

{{- define "higuma.container" }}
          image: {{ template "higuma.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [higuma]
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
