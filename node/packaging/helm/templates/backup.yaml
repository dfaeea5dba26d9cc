{{- /* Not the labels of the nodes, which the Services and the disruption budget select. */}}
{{- define "quorate.backupSelector" -}}
app.kubernetes.io/name: quorate-backup
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "quorate.backupContainer" -}}
image: {{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
env:
  - { name: QUORATE_PROFILE, value: /etc/quorate/config/client.toml }
  # The image has no CA certificates.
  - { name: SSL_CERT_FILE, value: /etc/quorate/secret/store-ca.pem }
envFrom:
  - secretRef: { name: {{ .Release.Name }}-backup-env }
resources: {{ toJson .Values.backup.resources }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
volumeMounts:
  - { name: config, mountPath: /etc/quorate/config, readOnly: true }
  - { name: secret, mountPath: /etc/quorate/secret, readOnly: true }
{{- end }}

{{- if (.Values.backup).enabled }}
{{- $backup := .Values.backup }}
{{- $root := required "set backup.root to a URL such as s3://bucket/orders" $backup.root }}
{{- $identity := ternary (list "--identity" "/etc/quorate/secret/backup.key") list $backup.encrypted }}
{{- $recipients := ternary (list "--recipients-file" "/etc/quorate/secret/backup.pub") list $backup.encrypted }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-backup
  labels: {{- include "quorate.labels" . | nindent 4 }}
data:
  client.toml: |
    nodes = [{{ range include "quorate.nodes" . | fromJsonArray }}"{{ .host }}:7400", {{ end }}]
    ca = "../secret/ca.pem"
    cert = "../secret/client.pem"
    key = "../secret/client.key"
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ .Release.Name | trunc 45 }}-backup
  labels: {{- include "quorate.labels" . | nindent 4 }}
spec:
  schedule: {{ $backup.schedule | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      template:
        metadata:
          labels: {{- include "quorate.backupSelector" . | nindent 12 }}
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          serviceAccountName: {{ $backup.serviceAccountName | quote }}
          imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
          tolerations: {{ toJson .Values.tolerations }}
          nodeSelector: {{ toJson .Values.nodeSelector }}
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            runAsGroup: 10001
            fsGroup: 10001
            seccompProfile: { type: RuntimeDefault }
          # Pruning starts only after the backup has succeeded.
          {{ if $backup.keep }}initContainers{{ else }}containers{{ end }}:
            - name: backup
              {{- $auto := list "backup" $root "--auto" "--full-every" $backup.fullEvery }}
              args: {{ concat $auto $recipients $identity | toJson }}
              {{- include "quorate.backupContainer" . | nindent 14 }}
          {{- if $backup.keep }}
          containers:
            - name: prune
              args: {{ concat (list "backup" "prune" $root "--keep" $backup.keep "--yes") $identity | toJson }}
              {{- include "quorate.backupContainer" . | nindent 14 }}
          {{- end }}
          volumes:
            - name: config
              configMap: { name: {{ .Release.Name }}-backup }
            - name: secret
              secret:
                secretName: {{ .Release.Name }}-backup
                defaultMode: 288 # 440 in octal
{{- end }}
