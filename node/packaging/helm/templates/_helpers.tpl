{{- define "quorate.selector" -}}
app.kubernetes.io/name: quorate
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "quorate.labels" -}}
{{ include "quorate.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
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
