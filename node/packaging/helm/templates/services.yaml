# Gives each pod the name under which nodes and the Rust client reach it.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-nodes
  labels: {{- include "quorate.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # A node must reach the others before it is ready.
  publishNotReadyAddresses: true
  selector: {{- include "quorate.selector" . | nindent 4 }}
  ports:
    {{- range include "quorate.quicPorts" $ | fromJsonArray }}
    - { name: {{ .name }}, port: {{ .port }}, targetPort: {{ .name }}, protocol: UDP }
    {{- end }}
    - { name: http, port: 8400, targetPort: http }
---
# Routes HTTP and Redis clients to any ready node.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name | quote }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
spec:
  selector: {{- include "quorate.selector" . | nindent 4 }}
  ports:
    - { name: http, port: 8400, targetPort: http }
    {{- if .Values.redis }}
    - { name: redis, port: 6379, targetPort: redis }
    {{- end }}
