{{- define "torc.domain" -}}
{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The live count wins, so that an upgrade never removes a pod whose node is still in the ring. */}}
{{- define "torc.replicas" -}}
{{- if lt (int .Values.replicas) 3 }}{{ fail "replicas must be at least 3" }}{{ end }}
{{- lookup "apps/v1" "StatefulSet" .Release.Namespace "torc" | dig "spec" "replicas" .Values.replicas }}
{{- end }}

{{- define "torc.scheme" -}}
{{ ternary "https" "http" .Values.security.enabled }}
{{- end }}
