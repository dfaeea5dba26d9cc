{{- $sets := dict }}
{{- range include "quorate.nodes" . | fromJsonArray }}
{{- $_ := set $sets .set (append (get $sets .set | default list) .) }}
{{- end }}
{{- range $name, $nodes := $sets }}
{{- $zone := (first $nodes).zone }}
{{- with $ }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name | quote }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
spec:
  serviceName: {{ .Release.Name }}-nodes
  replicas: {{ len $nodes }}
  # The initial members must start together.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  updateStrategy:
    # RollingUpdate can lose the quorum. With the policy Parallel, it stops a pod even if one with a lower ordinal
    # is down, and each zone's StatefulSet would stop a pod at the same time. It also ignores the disruption budget.
    type: OnDelete
  selector:
    matchLabels:
      {{- include "quorate.selector" . | nindent 6 }}
      quorate/set: {{ $name | quote }}
  template:
    metadata:
      labels:
        {{- include "quorate.labels" . | nindent 8 }}
        quorate/set: {{ $name | quote }}
      annotations:
        # Changed settings mark the pods as outdated. A changed number of nodes does not.
        {{- $settings := pick .Values "settings" "allowedHosts" "httpOrigins" "listenAddress" "plaintext" "redisScripts" }}
        checksum/settings: {{ $settings | toJson | sha256sum | quote }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      automountServiceAccountToken: false
      # Service environment variables could be mistaken for QUORATE_* options.
      enableServiceLinks: false
      # A stopping node keeps serving for drain_grace (5 s by default), and then finishes its requests.
      terminationGracePeriodSeconds: 45
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      tolerations: {{ toJson .Values.tolerations }}
      {{- $inZone := ternary (dict .Values.zoneLabel $zone) (dict) (ne $zone "") }}
      nodeSelector: {{ merge $inZone .Values.nodeSelector | toJson }}
      affinity:
        podAntiAffinity:
          {{- $apart := dict "matchLabels" (include "quorate.selector" . | fromYaml) }}
          {{- $apart = dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $apart }}
          {{- if .Values.separateMachines }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - {{ toJson $apart }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - { weight: 100, podAffinityTerm: {{ toJson $apart }} }
          {{- end }}
      {{- if not $zone }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: {{ .Values.zoneLabel }}
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "quorate.selector" . | nindent 14 }}
      {{- end }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: quorate
          image: {{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
          args:
            - serve
            - --config
            - /etc/quorate/config/$(POD_NAME).toml
            {{- if .Values.fromSnapshot }}
            - --from-snapshot
            {{- end }}
            {{- range .Values.bootstrapWithout }}
            - {{ printf "--bootstrap-without=%s" . | quote }}
            {{- end }}
            {{- if .Values.keepCluster }}
            - --keep-cluster
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
          ports:
            {{- range include "quorate.quicPorts" $ | fromJsonArray }}
            - { name: {{ .name }}, containerPort: {{ .port }}, protocol: UDP }
            {{- end }}
            - { name: http, containerPort: 8400 }
            {{- if .Values.redis }}
            - { name: redis, containerPort: 6379 }
            {{- end }}
          # A node responds only after opening its store, which may take minutes after a crash.
          startupProbe:
            httpGet: { path: /health/live, port: http }
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 900
          livenessProbe:
            httpGet: { path: /health/live, port: http }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: "/health/ready?admitted", port: http }
            # Two failed probes fit into the default drain_grace.
            periodSeconds: 2
            timeoutSeconds: 3
            failureThreshold: 2
            # A node that reaches no other member reports ready after a second, so that it can serve during a
            # network partition. A new pod's DNS and network policies can take longer than that to work.
            successThreshold: 6
          resources: {{ toJson .Values.resources }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: config, mountPath: /etc/quorate/config, readOnly: true }
            # Mount individual files, so that a node cannot read other nodes' private keys.
            - { name: tls, mountPath: /etc/quorate/tls/ca.pem, subPath: ca.pem, readOnly: true }
            - { name: tls, mountPath: /etc/quorate/tls/cluster.key, subPath: cluster.key, readOnly: true }
            {{- range list "pem" "key" }}
            - name: tls
              mountPath: /etc/quorate/tls/node.{{ . }}
              subPathExpr: $(POD_NAME).{{ . }}
              readOnly: true
            {{- end }}
            - { name: data, mountPath: /var/lib/quorate }
      volumes:
        - name: config
          configMap: { name: {{ .Release.Name | quote }} }
        - name: tls
          secret:
            secretName: {{ .Values.secretName | default .Release.Name | quote }}
            defaultMode: 288 # 440 in octal
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: { storage: {{ .Values.storage.size }} }
{{- end }}
{{- end }}
