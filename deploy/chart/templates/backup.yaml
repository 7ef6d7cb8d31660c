{{- if .Values.backup.enabled }}
{{- $backup := .Values.backup }}
{{- $component := dict "root" . "name" "backup" "values" $backup }}
{{- if .Values.controlPlane.kdsGlobalAddress }}
{{- fail "this zone recovers its state from its global control plane: set backup.enabled there" }}
{{- end }}
{{- if not $backup.volume }}
{{- fail "backup.enabled needs backup.volume, such as {persistentVolumeClaim: {claimName: backups}}" }}
{{- end }}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: higuma-backup, namespace: {{ toJson .Release.Namespace }}, labels: {{ template "higuma.labels" $ }}}
# The narrow indentation puts the pod at the depth that the shared templates have.
spec:
 schedule: {{ toJson $backup.schedule }}
 suspend: {{ .Values.controlPlane.maintenance }}
 concurrencyPolicy: Forbid
 jobTemplate:
  spec:
   # A Job that hangs would block all later ones.
   activeDeadlineSeconds: 1800
   template:
    metadata: {{ template "higuma.podMetadata" $component }}
    spec:
      serviceAccountName: higuma-admin
      restartPolicy: Never
      {{- template "higuma.pod" $component }}
      volumes:
        - {{ toJson (mergeOverwrite (dict) $backup.volume (dict "name" "backups")) }}
        - name: identity
          projected:
            sources:
              - serviceAccountToken: {path: token, audience: higuma-api, expirationSeconds: 1800}
              - secret: {name: higuma-tls, items: [{key: ca.pem, path: ca.pem}]}
      containers:
        - name: backup
          {{- template "higuma.container" . }}
          workingDir: /backups
          command: [sh, -ec]
          args:
            - |
              higuma backup "higuma-$(date -u +%Y%m%dT%H%M%SZ).backup"
              ls -r higuma-????????T??????Z.backup | sed '1,{{ toJson $backup.keep }}d' | xargs -r rm
          resources: {{ toJson $backup.resources }}
          volumeMounts:
            - {name: backups, mountPath: /backups}
            - {name: identity, mountPath: /run/higuma, readOnly: true}
          env:
            - {name: HIGUMA_SERVER, value: "https://higuma-control-plane.{{ .Release.Namespace }}.svc"}
            - {name: HIGUMA_CA_FILE, value: /run/higuma/ca.pem}
            - {name: HIGUMA_TOKEN_FILE, value: /run/higuma/token}
{{- end }}
