{{- define "quorate.selector" -}}
app.kubernetes.io/name: quorate
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "quorate.labels" -}}
{{ include "quorate.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{/* The UDP port of each shard and its name, as JSON. */}}
{{- define "quorate.quicPorts" -}}
{{- $ports := list }}
{{- range until (int (.Values.shards | default 1)) }}
{{- $ports = append $ports (dict "name" (printf "quic-%d" . | trimSuffix "-0") "port" (add 7400 .)) }}
{{- end }}
{{- toJson $ports }}
{{- end }}

{{/* Fails if the pods could not start with this many shards. */}}
{{- define "quorate.checkShards" -}}
{{- $shards := int .Values.shards }}
{{- if and .Release.IsInstall (lt (int .Values.partitions) (mul 8 $shards)) }}
{{- fail "each shard needs at least 8 partitions: use fewer shards, or more partitions" }}
{{- end }}
{{- $limit := ((.Values.resources).limits).memory | default "" | toString }}
{{- $unit := regexFind "[A-Za-z]*$" $limit }}
{{- $bytes := get (dict "" 1 "M" 1e6 "G" 1e9 "Mi" 1048576 "Gi" 1073741824) $unit }}
{{- if and $limit $bytes (not (regexMatch "(?m)^ *memory *=" .Values.settings)) }}
{{- if lt (mulf (trimSuffix $unit $limit) $bytes) (mulf $shards 1073741824) }}
{{- fail (printf "each shard needs 512 MiB, and a node uses half of its limit: set resources.limits.memory to %dGi or more" $shards) }}
{{- end }}
{{- end }}
{{- end }}

{{/* All nodes, initial members first, as JSON. Node k is in zone k modulo the number of zones. */}}
{{- define "quorate.nodes" -}}
{{- if lt (int .Values.replicas) (int .Values.founders) }}
{{- fail "replicas is less than founders: for a new cluster, set both to the same number" }}
{{- end }}
{{- if not (regexMatch "^[a-z][-a-z0-9]*$" .Release.Name) }}
{{- fail "the release gives its name to a Service: begin it with a letter, and use no dots" }}
{{- end }}
{{- if gt (len .Values.zones) (int .Values.replicas) }}
{{- fail "there are more zones than replicas, so some zones would have no node" }}
{{- end }}
{{- $zones := .Values.zones | default (list "") }}
{{- $domain := printf "%s-nodes.%s.svc.%s" .Release.Name .Release.Namespace .Values.clusterDomain }}
{{- $nodes := list }}
{{- range $k := until (int .Values.replicas) }}
{{- $zone := index $zones (mod $k (len $zones)) }}
{{- $set := list $.Release.Name $zone | compact | join "-" }}
{{- if gt (len $set) 52 }}
{{- fail (printf "%s is too long for a StatefulSet: use a shorter name for the release" $set) }}
{{- end }}
{{- $name := printf "%s-%d" $set (div $k (len $zones)) }}
{{- $nodes = append $nodes (dict "name" $name "set" $set "zone" $zone "host" (printf "%s.%s" $name $domain)) }}
{{- end }}
{{- toJson $nodes }}
{{- end }}
