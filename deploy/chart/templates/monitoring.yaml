{{- if .Values.metrics.podMonitor.enabled }}
{{- $monitor := .Values.metrics.podMonitor }}
{{- $labels := toJson (mergeOverwrite (dict "app.kubernetes.io/name" "higuma") .Values.commonLabels $monitor.labels) }}
{{- $isGlobal := eq .Values.controlPlane.mode "global" }}
---
# The dashboards in deploy/grafana use these job names.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: higuma
  namespace: {{ toJson .Release.Namespace }}
  labels: {{ $labels }}
spec:
  selector: {matchLabels: {app.kubernetes.io/name: higuma}}
  podMetricsEndpoints:
    - port: metrics
      interval: {{ toJson $monitor.interval }}
      relabelings:
        - {targetLabel: job, replacement: proxy}
        - sourceLabels: [__meta_kubernetes_pod_container_name]
          regex: control-plane
          targetLabel: job
          replacement: {{ if $isGlobal }}global{{ else }}remote{{ end }}
{{- if and .Values.metrics.sidecars (not $isGlobal) }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: higuma-sidecars
  namespace: {{ toJson .Release.Namespace }}
  labels: {{ $labels }}
spec:
  namespaceSelector: {any: true}
  selector: {matchLabels: {higuma.io/proxy: sidecar}}
  podMetricsEndpoints:
    - port: mesh-metrics
      interval: {{ toJson $monitor.interval }}
      relabelings: [{targetLabel: job, replacement: services}]
{{- end }}
{{- end }}
