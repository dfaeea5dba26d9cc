{{- if .Values.podMonitor.enabled }}
# Makes the Prometheus Operator scrape every pod.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ .Release.Name | quote }}
  labels: {{- merge (dict) .Values.podMonitor.labels (include "quorate.labels" . | fromYaml) | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "quorate.selector" . | nindent 6 }}
  podMetricsEndpoints:
    - port: http
      relabelings:
        # The alerting rules look for "quorate" in the job's name.
        - { action: replace, targetLabel: job, replacement: "quorate/{{ .Release.Name }}" }
        # A pod keeps its name when it restarts, but not its address.
        - { action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name] }
{{- end }}
