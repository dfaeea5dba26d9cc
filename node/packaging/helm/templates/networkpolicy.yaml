{{- if .Values.networkPolicy.enabled }}
# Limits who reaches the nodes. Kubernetes always lets the kubelet's probes through.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name | quote }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "quorate.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {{- include "quorate.selector" . | nindent 14 }}
        {{- if (.Values.backup).enabled }}
        - podSelector:
            matchLabels: {{- include "quorate.backupSelector" . | nindent 14 }}
        {{- end }}
      ports:
        {{- range include "quorate.quicPorts" $ | fromJsonArray }}
        - { port: {{ .port }}, protocol: UDP }
        {{- end }}
    {{- /* An empty `from` would admit everybody. */}}
    {{- with .Values.networkPolicy.clients }}
    - from: {{ toJson . }}
      ports:
        {{- range include "quorate.quicPorts" $ | fromJsonArray }}
        - { port: {{ .port }}, protocol: UDP }
        {{- end }}
        - { port: 8400, protocol: TCP }
        {{- if $.Values.redis }}
        - { port: 6379, protocol: TCP }
        {{- end }}
    {{- end }}
{{- end }}
