{{- define "torc.domain" -}}
{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* Every ring member needs its pod: an upgrade keeps the live count, and a reinstall has a pod for each volume. */}}
{{- define "torc.replicas" -}}
{{- if lt (int .Values.replicas) 3 }}{{ fail "replicas must be at least 3" }}{{ end }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace "torc" }}
{{- .spec.replicas }}
{{- else }}
{{- $count := .Values.replicas }}
{{- range include "torc.claims" . | fromJson | keys }}{{ $count = max $count (add1 .) }}{{ end }}
{{- $count }}
{{- end }}
{{- end }}

{{- define "torc.scheme" -}}
{{ ternary "https" "http" .Values.security.enabled }}
{{- end }}

{{/* Refuses settings that would rename the nodes, or with which a release cannot join. */}}
{{- define "torc.checkIdentity" -}}
{{- $prefix := .Values.nodePrefix | default "" }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace "torc" }}
{{- $live := dig "metadata" "annotations" "torc-node-prefix" "" . }}
{{- if ne $live $prefix }}{{ fail (printf "nodePrefix must stay %q: it is part of the nodes' names" $live) }}{{ end }}
{{- end }}
{{- range .Values.join }}
{{- if not $prefix }}{{ fail "join needs a nodePrefix, such as us-, because node names must be unique in the cluster" }}{{ end }}
{{- if contains (print "." (include "torc.domain" $) ":") . }}
{{- fail (printf "join: %s is an address of this release. Give each release its own namespace or clusterDomain" .) }}
{{- end }}
{{- if and ($.Values.resp).enabled (not $.Values.resp.buckets) }}{{ fail "join with resp.enabled needs resp.buckets, as in the other regions" }}{{ end }}
{{- end }}
{{- end }}

{{/* The sources and destinations of peer traffic. */}}
{{- define "torc.peers" -}}
- podSelector:
    matchLabels:
      app.kubernetes.io/name: torc
{{- range .Values.networkPolicy.peerCidrs }}
- ipBlock:
    cidr: {{ quote . }}
{{- end }}
{{- range .Values.networkPolicy.peerNamespaces }}
- namespaceSelector:
    matchLabels:
      kubernetes.io/metadata.name: {{ quote . }}
  podSelector:
    matchLabels:
      app.kubernetes.io/name: torc
{{- end }}
{{- end }}

{{/* `helm upgrade --reuse-values` omits the defaults that an older chart lacked, so `rollout` may be missing. */}}
{{- define "torc.rollsOut" -}}
{{ if .Values.rollout | default dict | dig "enabled" true }}true{{ end }}
{{- end }}
