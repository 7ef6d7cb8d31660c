{{- if .Values.egress.enabled }}
{{- $namespace := toJson .Release.Namespace }}
{{- $component := dict "root" . "name" "egress" "values" .Values.egress "labels" (dict "higuma.io/proxy" "egress") }}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: higuma-egress, namespace: {{ $namespace }}, labels: {{ template "higuma.labels" $ }}}
data:
  egress.yaml: |
    type: ZoneEgress
    name: "{{ "{{ POD_NAME }}" }}.{{ .Release.Namespace }}"
    networking: {address: "{{ "{{ POD_IP }}" }}", port: 10002}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: higuma-egress, namespace: {{ $namespace }}, labels: {{ template "higuma.labels" $ }}}
automountServiceAccountToken: false
{{- template "higuma.budget" $component }}
---
# Sidecars connect to the pods themselves, so there is no Service.
apiVersion: apps/v1
kind: Deployment
metadata: {name: higuma-egress, namespace: {{ $namespace }}, labels: {{ template "higuma.labels" $ }}}
spec:
  replicas: {{ toJson .Values.egress.replicas }}
  selector: {matchLabels: { {{- template "higuma.selector" "egress" -}} }}
  strategy: {rollingUpdate: {maxUnavailable: 0, maxSurge: 1}}
  template:
    metadata: {{ template "higuma.podMetadata" $component }}
    spec:
      serviceAccountName: higuma-egress
      {{- template "higuma.pod" $component }}
      # An upper bound. The pod ends after the drain.
      terminationGracePeriodSeconds: 3660
      volumes:
        - {name: tmp, emptyDir: {medium: Memory}}
        - name: identity
          projected:
            sources:
              - serviceAccountToken: {path: token, audience: higuma, expirationSeconds: {{ toJson .Values.sidecar.tokenExpirationSeconds }}}
              - secret: {name: higuma-tls, items: [{key: ca.pem, path: ca.pem}]}
              - configMap: {name: higuma-egress}
      containers:
        - name: egress
          {{- template "higuma.container" . }}
          command: [higuma]
          args: [egress, run]
          resources: {{ toJson .Values.egress.resources }}
          {{- if or .Values.metrics.annotations .Values.metrics.podMonitor.enabled }}
          ports: [{name: metrics, containerPort: 5680}]
          {{- end }}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            - {name: identity, mountPath: /run/higuma, readOnly: true}
          startupProbe: {tcpSocket: {port: 10002}, periodSeconds: 1, failureThreshold: 100000}
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: HIGUMA_DATAPLANE_VAR, value: "POD_NAME,POD_IP"}
            {{- if .Values.egress.closeDeniedConnections }}
            - {name: HIGUMA_CLOSE_DENIED_CONNECTIONS, value: "true"}
            {{- end }}
            - {name: HIGUMA_CP, value: "higuma-control-plane.{{ .Release.Namespace }}.svc:5678"}
            - {name: HIGUMA_EGRESS_FILE, value: /run/higuma/egress.yaml}
            - {name: HIGUMA_TLS_CA, value: /run/higuma/ca.pem}
            - {name: HIGUMA_ZONE_TOKEN_FILE, value: /run/higuma/token}
            - {name: HIGUMA_STATE_DIR, value: /tmp/state}
            - {name: HIGUMA_DRAIN_TIME, value: "{{ toJson .Values.egress.drainSeconds }}s"}
            {{- if or .Values.metrics.annotations .Values.metrics.podMonitor.enabled }}
            - {name: HIGUMA_DIAGNOSTICS, value: "0.0.0.0:5680"}
            {{- end }}
            {{- template "higuma.envVars" .Values.egress.envVars }}
{{- end }}
