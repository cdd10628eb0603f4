{{/* The requested size of each existing data claim, by the index of its pod, as JSON. */}}
{{- define "torc.claims" -}}
{{- $sizes := dict }}
{{- range (lookup "v1" "PersistentVolumeClaim" .Release.Namespace "").items }}
{{- if and (regexMatch "^data-torc-[0-9]+$" .metadata.name) (not .metadata.deletionTimestamp) }}
{{- $_ := set $sizes (trimPrefix "data-torc-" .metadata.name) .spec.resources.requests.storage }}
{{- end }}
{{- end }}
{{- toJson $sizes }}
{{- end }}

{{/* Converts a quantity such as 1.5Ti to bytes. */}}
{{- define "torc.bytes" -}}
{{- $units := dict "" 1 "m" 1e-3 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15 "Ki" 0x1p10 "Mi" 0x1p20 "Gi" 0x1p30 "Ti" 0x1p40 "Pi" 0x1p50 }}
{{- $unit := regexFind "[A-Za-z]*$" (toString .) }}
{{- $bytes := mulf (trimSuffix $unit (toString .)) (get $units $unit) | ceil | int64 }}
{{- if le $bytes 0 }}{{ fail (printf "storage.size: %v is not a size such as 100Gi" .) }}{{ end }}
{{- $bytes }}
{{- end }}

{{/*
The size in the claim template. Kubernetes forbids changes to the template, so it keeps its first size in all revisions,
and grow.sh expands the claims themselves. Refuses storage settings that differ from the volumes.
*/}}
{{- define "torc.templateSize" -}}
{{- $size := .Values.storage.size }}
{{- $wanted := include "torc.bytes" $size | int64 }}
{{- with $set := lookup "apps/v1" "StatefulSet" .Release.Namespace "torc" }}
  {{- $template := (first .spec.volumeClaimTemplates).spec }}
  {{- $class := $template.storageClassName | default "" }}
  {{- if ne $class ($.Values.storage.className | default "") }}
    {{- fail (printf "storage.className must stay %q: Kubernetes cannot change the class of a volume" $class) }}
  {{- end }}
  {{- $smallest := "" }}
  {{- range $index, $claim := include "torc.claims" $ | fromJson }}
    {{- if lt (int $index) (int $set.spec.replicas) }}
      {{- if or (not $smallest) (lt (include "torc.bytes" $claim | int64) (include "torc.bytes" $smallest | int64)) }}
        {{- $smallest = $claim }}
      {{- end }}
    {{- end }}
  {{- end }}
  {{- $previous := dig "metadata" "annotations" "torc-storage-size" $template.resources.requests.storage $set }}
  {{- $smallest = $smallest | default $previous }}
  {{- $actual := include "torc.bytes" $smallest | int64 }}
  {{- if gt $wanted $actual }}
    {{- fail (printf "storage.size is %v, but a volume has %s. Run `NAMESPACE=%s CLOUD/kubernetes/grow.sh %v`, then repeat this command" $size $smallest $.Release.Namespace $size) }}
  {{- else if and (lt $wanted $actual) (ne $wanted (include "torc.bytes" $previous | int64)) }}
    {{- fail (printf "volumes cannot shrink to %v: set storage.size=%s" $size $smallest) }}
  {{- end }}
  {{- $template.resources.requests.storage }}
{{- else }}
  {{- $size }}
{{- end }}
{{- end }}
