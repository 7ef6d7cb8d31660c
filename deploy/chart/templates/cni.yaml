{{- if .Values.cni.enabled }}
{{- if ne .Values.controlPlane.mode "zone" }}
{{- fail "cni.enabled applies only to a zone" }}
{{- end }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: higuma-cni, namespace: {{ toJson .Release.Namespace }}, labels: {{ template "higuma.labels" . }}}
spec:
  selector: {matchLabels: { {{- template "higuma.selector" "cni" -}} }}
  # A node's last agent removes the plugin from the network configuration, so the new one starts first.
  updateStrategy: {rollingUpdate: {maxUnavailable: 0, maxSurge: 10%}}
  template:
    metadata: {{ template "higuma.podMetadata" (dict "root" . "name" "cni" "values" .Values.cni) }}
    spec:
      # The agent must start while the pod network does not work.
      hostNetwork: true
      automountServiceAccountToken: false
      enableServiceLinks: false
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      nodeSelector: {{ toJson .Values.cni.nodeSelector }}
      affinity: {{ toJson .Values.cni.affinity }}
      tolerations: [{operator: Exists}]
      priorityClassName: {{ toJson .Values.cni.priorityClassName }}
      volumes:
        - {name: bin, hostPath: {path: {{ toJson .Values.cni.binDir }}, type: DirectoryOrCreate}}
        - {name: net, hostPath: {path: {{ toJson .Values.cni.netDir }}, type: DirectoryOrCreate}}
        - {name: netns, hostPath: {path: {{ toJson .Values.cni.netnsDir }}, type: DirectoryOrCreate}}
        - {name: tmp, emptyDir: {medium: Memory}}
      containers:
        - name: agent
          image: {{ template "higuma.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [higuma]
          args: [cni, run, --bin-dir, {{ toJson .Values.cni.binDir }}, --net-dir, {{ toJson .Values.cni.netDir }}, --netns-dir, /netns]
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            runAsUser: 0
            readOnlyRootFilesystem: true
            seccompProfile: {type: RuntimeDefault}
            # To write to directories that root does not own, to enter a pod's network, and to add its rules.
            capabilities: {drop: [ALL], add: [DAC_OVERRIDE, SYS_ADMIN, NET_ADMIN]}
          resources: {{ toJson .Values.cni.resources }}
          volumeMounts:
            - {name: bin, mountPath: {{ toJson .Values.cni.binDir }}}
            - {name: net, mountPath: {{ toJson .Values.cni.netDir }}}
            - {name: netns, mountPath: /netns, readOnly: true, mountPropagation: HostToContainer}
            - {name: tmp, mountPath: /tmp}
          readinessProbe: {exec: {command: [test, -e, /tmp/ready]}, periodSeconds: 5, timeoutSeconds: 5}
{{- end }}
