{{- $cp := .Values.controlPlane }}
{{- $namespace := toJson .Release.Namespace }}
{{- $component := dict "root" . "name" "control-plane" "values" $cp "labels" (dict "higuma.io/proxy" "none") }}
{{- $isGlobal := eq $cp.mode "global" }}
{{- $isReplicated := or $isGlobal (eq (toJson $cp.replicas) "3") }}
{{- if and $isGlobal (or $cp.kdsGlobalAddress .Values.ingress.enabled .Values.egress.enabled) }}
{{- fail "controlPlane.kdsGlobalAddress, ingress.enabled and egress.enabled are for zones: install the zone as a release of its own" }}
{{- end }}
{{- if ne (not $cp.kdsGlobalAddress) (not $cp.tls.join.cert) }}
{{- fail "a zone needs both controlPlane.kdsGlobalAddress and controlPlane.tls.join: run `higuma generate zone-credentials` at the global control plane" }}
{{- end }}
{{- if and $cp.kdsGlobalAddress $cp.tls.extraNames }}
{{- fail "the global control plane issues a zone's certificate: instead of controlPlane.tls.extraNames, pass --names to `higuma generate zone-credentials`" }}
{{- end }}
{{- $layout := "a global control plane" }}
{{- if not $isGlobal }}
{{- $layout = printf "zone %s with replicas=%s" $cp.zone (toJson $cp.replicas) }}
{{- end }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace "higuma-control-plane" }}
{{- $installed := index .metadata.annotations "higuma.io/layout" }}
{{- $isSameZone := and (not $isGlobal) (eq $installed (printf "zone %s with replicas=1" $cp.zone) (printf "zone %s with replicas=3" $cp.zone)) }}
{{- if and (ne $installed $layout) (not $isSameZone) }}
{{- fail (printf "this release is %s and cannot become %s: undo that change, or install another release. The volumes of this one hold its CAs, its signing keys and the resources applied with the CLI" $installed $layout) }}
{{- end }}
{{- if and (ne $installed $layout) (not $cp.maintenance) }}
{{- fail (printf "this release is %s and cannot become %s while it runs: follow \"Change the number of replicas\" in docs/guides/kubernetes.md, which keeps its CAs, its signing keys and the resources applied with the CLI" $installed $layout) }}
{{- end }}
{{- end }}
{{- with $cp.tls.join.cert }}
---
apiVersion: v1
kind: Secret
metadata: {name: higuma-join, namespace: {{ $namespace }}, labels: {{ template "higuma.labels" $ }}}
stringData:
  ca.pem: {{ toJson $cp.tls.join.ca }}
  cert.pem: {{ toJson . }}
  key.pem: {{ toJson $cp.tls.join.key }}
{{- end }}
{{- template "higuma.service" (dict "root" . "name" "higuma-control-plane" "component" "control-plane" "values" $cp.service) }}
  ports:
    - {name: https, port: 5682}
    - {{ if $isGlobal }}{name: kds, port: 5685}{{ else }}{name: proxies, port: 5678}{{ end }}
    {{- if eq $cp.service.type "ClusterIP" }}
    # For `kubectl port-forward`. The pods serve it only on loopback.
    - {name: http, port: 5681}
    {{- end }}
---
# Members must find each other before they are ready.
apiVersion: v1
kind: Service
metadata: {name: higuma-members, namespace: {{ $namespace }}, labels: {{ template "higuma.labels" $ }}}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { {{- template "higuma.selector" "control-plane" -}} }
  ports: [{name: raft, port: 5684}, {name: metrics, port: 5680}]
{{- if $isGlobal }}
{{- template "higuma.service" (dict "root" . "name" "higuma-global-zone-sync" "component" "control-plane" "values" $cp.globalZoneSyncService) }}
  ports: [{name: kds, port: {{ toJson $cp.globalZoneSyncService.port }}, targetPort: 5685{{ with $cp.globalZoneSyncService.nodePort }}, nodePort: {{ toJson . }}{{ end }}}]
{{- end }}
{{- template "higuma.budget" $component }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: higuma-control-plane
  namespace: {{ $namespace }}
  labels: {{ template "higuma.labels" $ }}
  annotations: {higuma.io/layout: {{ toJson $layout }}}
spec:
  replicas: {{ if $isReplicated }}3{{ else }}1{{ end }}
  serviceName: higuma-members
  # A cluster forms only once all members run.
  podManagementPolicy: Parallel
  selector: {matchLabels: { {{- template "higuma.selector" "control-plane" -}} }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: {{ toJson $cp.persistence.size }}}}
        {{- with $cp.persistence.storageClass }}
        storageClassName: {{ toJson . }}
        {{- end }}
  template:
    metadata: {{ template "higuma.podMetadata" $component }}
    spec:
      serviceAccountName: higuma-control-plane
      {{- template "higuma.pod" $component }}
      {{- if $cp.maintenance }}
      terminationGracePeriodSeconds: 1
      {{- end }}
      volumes:
        {{- range $cp.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
        - {name: tls, secret: {secretName: higuma-tls, defaultMode: 288}}
        {{- if $isGlobal }}
        - {name: ca, secret: {secretName: higuma-ca, defaultMode: 288}}
        {{- end }}
      containers:
        - name: control-plane
          {{- template "higuma.container" . }}
          {{- if $cp.maintenance }}
          command: [sleep, "2147483647"]
          {{- else }}
          command: [higuma]
          args: [{{ if $isGlobal }}global{{ else }}remote{{ end }}, run]
          readinessProbe: {httpGet: {path: /ready, port: metrics}, periodSeconds: 1, timeoutSeconds: 3}
          livenessProbe: {httpGet: {path: /healthy, port: metrics}, timeoutSeconds: 5, failureThreshold: 6}
          {{- if not $isReplicated }}
          # A drain evicts other pods at the same time, and only this one can tell their callers.
          lifecycle: {preStop: {exec: {command: [sleep, "5"]}}}
          {{- end }}
          {{- end }}
          resources: {{ toJson $cp.resources }}
          ports: [{name: metrics, containerPort: 5680}]
          volumeMounts:
            - {name: data, mountPath: /var/lib/higuma}
            - {name: tls, mountPath: /etc/higuma/tls, readOnly: true}
            {{- if $isGlobal }}
            - {name: ca, mountPath: /etc/higuma/ca, readOnly: true}
            {{- end }}
            {{- range $cp.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
          env:
            {{- template "higuma.role" . }}
            - {name: HIGUMA_SKIP_MESH_CREATION, value: "{{ $cp.defaults.skipMeshCreation }}"}
            - {name: HIGUMA_POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: HIGUMA_DATA_DIR, value: /var/lib/higuma/data}
            - {name: HIGUMA_BIND, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: HIGUMA_DIAGNOSTICS_BIND, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: HIGUMA_TLS_CA, value: /etc/higuma/tls/ca.pem}
            - {name: HIGUMA_TLS_CERT, value: /etc/higuma/tls/cert.pem}
            - {name: HIGUMA_TLS_KEY, value: /etc/higuma/tls/key.pem}
            {{- if $isGlobal }}
            - {name: HIGUMA_CA_DIR, value: /etc/higuma/ca}
            {{- end }}
            {{- if $isReplicated }}
            {{- $domain := printf "higuma-members.%s.svc:5684" .Release.Namespace }}
            - name: HIGUMA_MEMBERS
              value: 1=higuma-control-plane-0.{{ $domain }},2=higuma-control-plane-1.{{ $domain }},3=higuma-control-plane-2.{{ $domain }}
            - name: HIGUMA_POD_INDEX
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}
            {{- end }}
            {{- template "higuma.envVars" $cp.envVars }}
