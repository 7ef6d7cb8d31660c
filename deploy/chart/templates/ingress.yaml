{{- if .Values.ingress.enabled }}
{{- $ingress := .Values.ingress }}
{{- $namespace := toJson .Release.Namespace }}
---
# The zone derives the rest from the pod and its Service.
apiVersion: v1
kind: ConfigMap
metadata: {name: higuma-ingress, namespace: {{ $namespace }}}
data:
  ingress.yaml: |
    type: ZoneIngress
    name: "{{ "{{ POD_NAME }}" }}.{{ .Release.Namespace }}"
    networking: {address: "{{ "{{ POD_IP }}" }}", port: 10001, advertisedAddress: "{{ "{{ POD_IP }}" }}", advertisedPort: 10001}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: higuma-ingress, namespace: {{ $namespace }}}
automountServiceAccountToken: false
---
apiVersion: v1
kind: Service
metadata:
  name: higuma-ingress
  namespace: {{ $namespace }}
  annotations: {{ toJson $ingress.service.annotations }}
spec:
  type: {{ $ingress.service.type }}
  selector: { {{- template "higuma.selector" "ingress" -}} }
  ports: [{name: mesh, port: 10001{{ with $ingress.service.nodePort }}, nodePort: {{ toJson . }}{{ end }}}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: higuma-ingress, namespace: {{ $namespace }}}
spec: {{ template "higuma.budget" "ingress" }}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: higuma-ingress, namespace: {{ $namespace }}}
spec:
  replicas: {{ toJson $ingress.replicas }}
  selector: {matchLabels: { {{- template "higuma.selector" "ingress" -}} }}
  strategy: {rollingUpdate: {maxUnavailable: 0, maxSurge: 1}}
  template:
    metadata:
      labels: { {{- template "higuma.selector" "ingress" -}}, kuma.io/sidecar-injection: disabled, higuma.io/proxy: ingress}
      annotations:
        kubectl.kubernetes.io/default-container: ingress
        {{- with $ingress.publicAddress }}
        kuma.io/ingress-public-address: {{ toJson . }}
        {{- end }}
        {{- with $ingress.publicPort }}
        kuma.io/ingress-public-port: "{{ toJson . }}"
        {{- end }}
    spec:
      serviceAccountName: higuma-ingress
      {{- template "higuma.pod" . }}
      topologySpreadConstraints: {{ template "higuma.spread" "ingress" }}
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
          args: [ingress, run]
          resources: {{ toJson $ingress.resources }}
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
{{- end }}
