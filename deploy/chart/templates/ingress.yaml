{{- if .Values.ingress.enabled }}
{{- $ingress := .Values.ingress }}
{{- $namespace := toJson .Release.Namespace }}
{{- $annotations := dict "kubectl.kubernetes.io/default-container" "ingress" }}
{{- with $ingress.publicAddress }}
{{- $annotations = mergeOverwrite $annotations (dict "kuma.io/ingress-public-address" .) }}
{{- end }}
{{- with $ingress.publicPort }}
{{- $annotations = mergeOverwrite $annotations (dict "kuma.io/ingress-public-port" (toJson .)) }}
{{- end }}
{{- $component := dict "root" . "name" "ingress" "values" $ingress "labels" (dict "higuma.io/proxy" "ingress") "annotations" $annotations }}
---
# The zone derives the rest from the pod and its Service.
apiVersion: v1
kind: ConfigMap
metadata: {name: higuma-ingress, namespace: {{ $namespace }}, labels: {{ template "higuma.labels" $ }}}
data:
  ingress.yaml: |
    type: ZoneIngress
    name: "{{ "{{ POD_NAME }}" }}.{{ .Release.Namespace }}"
    networking: {address: "{{ "{{ POD_IP }}" }}", port: 10001, advertisedAddress: "{{ "{{ POD_IP }}" }}", advertisedPort: 10001}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: higuma-ingress, namespace: {{ $namespace }}, labels: {{ template "higuma.labels" $ }}}
automountServiceAccountToken: false
{{- template "higuma.service" (dict "root" . "name" "higuma-ingress" "component" "ingress" "values" $ingress.service) }}
  ports: [{name: mesh, port: {{ toJson $ingress.service.port }}, targetPort: 10001{{ with $ingress.service.nodePort }}, nodePort: {{ toJson . }}{{ end }}}]
{{- template "higuma.budget" $component }}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: higuma-ingress, namespace: {{ $namespace }}, labels: {{ template "higuma.labels" $ }}}
spec:
  replicas: {{ toJson $ingress.replicas }}
  selector: {matchLabels: { {{- template "higuma.selector" "ingress" -}} }}
  strategy: {rollingUpdate: {maxUnavailable: 0, maxSurge: 1}}
  template:
    metadata: {{ template "higuma.podMetadata" $component }}
    spec:
      serviceAccountName: higuma-ingress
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
              - configMap: {name: higuma-ingress}
      containers:
        - name: ingress
          {{- template "higuma.container" . }}
          command: [higuma]
          args: [ingress, run]
          resources: {{ toJson $ingress.resources }}
          {{- if or .Values.metrics.annotations .Values.metrics.podMonitor.enabled }}
          ports: [{name: metrics, containerPort: 5680}]
          {{- end }}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            - {name: identity, mountPath: /run/higuma, readOnly: true}
          # Once started, an ingress keeps forwarding whatever the state of its control plane.
          startupProbe: {tcpSocket: {port: 10001}, periodSeconds: 1, failureThreshold: 100000}
          # All pods share one address, so the Service moves new connections while the pod still serves.
          lifecycle: {preStop: {exec: {command: [sleep, "{{ toJson $ingress.drainSeconds }}"]}}}
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: HIGUMA_DATAPLANE_VAR, value: "POD_NAME,POD_IP"}
            - {name: HIGUMA_CP, value: "higuma-control-plane.{{ .Release.Namespace }}.svc:5678"}
            - {name: HIGUMA_INGRESS_FILE, value: /run/higuma/ingress.yaml}
            - {name: HIGUMA_TLS_CA, value: /run/higuma/ca.pem}
            - {name: HIGUMA_ZONE_TOKEN_FILE, value: /run/higuma/token}
            - {name: HIGUMA_STATE_DIR, value: /tmp/state}
            - {name: HIGUMA_DRAIN_TIME, value: 1s}
            {{- if or .Values.metrics.annotations .Values.metrics.podMonitor.enabled }}
            - {name: HIGUMA_DIAGNOSTICS, value: "0.0.0.0:5680"}
            {{- end }}
            {{- template "higuma.envVars" $ingress.envVars }}
{{- end }}
