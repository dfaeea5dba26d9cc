{{- $nodes := include "quorate.nodes" . | fromJsonArray }}
{{- $initialMembers := slice $nodes 0 (int .Values.founders) }}
{{- $service := .Release.Name }}
{{- $svc := printf "%s.%s.svc" $service .Release.Namespace }}
{{- $hosts := list $service (printf "%s.%s" $service .Release.Namespace) $svc }}
{{- $hosts = concat $hosts (list (printf "%s.%s" $svc .Values.clusterDomain)) .Values.allowedHosts }}
{{- $via := "" }}
{{- range $nodes }}
{{- if eq .name $.Values.rejoinVia }}{{ $via = .host }}{{ end }}
{{- end }}
{{- if and .Values.rejoinVia (not $via) }}{{ fail "rejoinVia must be the name of a pod of this release" }}{{ end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name | quote }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
data:
  {{- range $k, $node := $nodes }}
  {{ .name }}.toml: |
    name = "{{ .name }}"
    zone = "{{ .zone | default "default" }}"
    listen = "{{ $.Values.listenAddress }}:7400"
    advertise = "{{ .host }}:7400"
    http = "{{ $.Values.listenAddress }}:8400"
    {{- if $.Values.redis }}
    redis = "{{ $.Values.listenAddress }}:6379"
    {{- if not $.Values.redisScripts }}
    redis_scripts = false
    {{- end }}
    {{- end }}
    {{- if $.Values.plaintext }}
    plaintext = true
    {{- end }}
    {{- with $.Values.httpOrigins }}
    http_origins = {{ toJson . }}
    {{- end }}
    http_allowed_hosts = {{ concat $hosts (list .host (printf "%s.%s-nodes" .name $service)) | toJson }}
    data_dir = "/var/lib/quorate/data"
    {{- if gt (int $.Values.shards) 1 }}
    {{- include "quorate.checkShards" $ }}
    shards = {{ int $.Values.shards }}
    {{- end }}
    {{- if ge $k (len $initialMembers) }}
    join = [{{ range $initialMembers }}"{{ .host }}:7400", {{ end }}]
    {{- else if and $via (ne $via .host) }}
    join = ["{{ $via }}:7400"]
    {{- end }}
    {{- $.Values.settings | nindent 4 }}
    [tls]
    ca = "../tls/ca.pem"
    cert = "../tls/node.pem"
    key = "../tls/node.key"
    cluster_key = "../tls/cluster.key"
    {{- if lt $k (len $initialMembers) }}

    [cluster]
    name = "{{ $.Release.Name }}"
    partitions = {{ int $.Values.partitions }}
    {{- range $initialMembers }}

    [[members]]
    name = "{{ .name }}"
    address = "{{ .host }}:7400"
    zone = "{{ .zone | default "default" }}"
    {{- end }}
    {{- end }}
  {{- end }}
