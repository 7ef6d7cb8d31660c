{{- if .Values.egress.enabled }}
{{- $namespace := toJson .Release.Namespace }}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: higuma-egress, namespace: {{ $namespace }}}
data:
  egress.yaml: |
    type: ZoneEgress
    name: "{{ "{{ POD_NAME }}" }}.{{ .Release.Namespace }}"
    networking: {address: "{{ "{{ POD_IP }}" }}", port: 10002}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: higuma-egress, namespace: {{ $namespace }}}
automountServiceAccountToken: false
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: higuma-egress, namespace: {{ $namespace }}}
spec: {{ template "higuma.budget" "egress" }}
---
# Sidecars connect to the pods themselves, so there is no Service.
apiVersion: apps/v1
kind: Deployment
metadata: {name: higuma-egress, namespace: {{ $namespace }}}
spec:
  replicas: {{ toJson .Values.egress.replicas }}
  selector: {matchLabels: { {{- template "higuma.selector" "egress" -}} }}
  strategy: {rollingUpdate: {maxUnavailable: 0, maxSurge: 1}}
  template:
    metadata:
      labels: { {{- template "higuma.selector" "egress" -}}, kuma.io/sidecar-injection: disabled, higuma.io/proxy: egress}
    spec:
      serviceAccountName: higuma-egress
      {{- template "higuma.pod" . }}
      topologySpreadConstraints: {{ template "higuma.spread" "egress" }}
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
          args: [egress, run]
          resources: {{ toJson .Values.egress.resources }}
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
{{- end }}
