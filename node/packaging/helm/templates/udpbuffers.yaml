{{- if .Values.udpBuffers.enabled }}
{{- /* These labels must not match the selector of the nodes. */}}
{{- $labels := dict "app.kubernetes.io/name" "quorate-udp-buffers" "app.kubernetes.io/instance" .Release.Name }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Release.Name }}-udp-buffers
  labels: {{ toJson $labels }}
spec:
  selector:
    matchLabels: {{ toJson $labels }}
  template:
    metadata:
      labels: {{ toJson $labels }}
    spec:
      # The limits belong to the machine, and cannot be changed from a pod's own network namespace.
      hostNetwork: true
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 1
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      initContainers:
        - name: raise-limits
          image: {{ .Values.udpBuffers.image | quote }}
          securityContext: { privileged: true }
          command:
            - sh
            - -ec
            - |
              for limit in /proc/sys/net/core/rmem_max /proc/sys/net/core/wmem_max; do
                [ "$(cat $limit)" -ge 8388608 ] || echo 8388608 >$limit
              done
      containers:
        - name: idle
          image: {{ .Values.udpBuffers.image | quote }}
          command: [sleep, "2147483647"]
          securityContext:
            runAsUser: 10001
            allowPrivilegeEscalation: false
            capabilities: { drop: [ALL] }
{{- end }}
