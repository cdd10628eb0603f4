{{- /*
The policy needs cluster-wide rights, so by default the chart installs it only for a release that is already at risk:
one that has revisions without a rollback check, and that an older scale.sh has scaled.
*/}}
{{- $enabled := (.Values.replicaGuard).enabled }}
{{- if and (not (kindIs "bool" $enabled)) (include "torc.rollsOut" .) }}
  {{- with lookup "apps/v1" "StatefulSet" .Release.Namespace "torc" }}
    {{- $scripts := lookup "v1" "ConfigMap" $.Release.Namespace "torc-rollout" }}
    {{- $predatesCheck := or (not $scripts) (lt .metadata.creationTimestamp (dig "metadata" "creationTimestamp" "" $scripts)) }}
    {{- $hasOlderChart := not (dig "data" "check-replicas.sh" "" $scripts | contains "RECORDS=") }}
    {{- $wasScaled := toJson .metadata.managedFields | contains `"subresource":"scale"` }}
    {{- $enabled = and $predatesCheck $hasOlderChart $wasScaled }}
  {{- end }}
{{- end }}
{{- if $enabled }}
{{ .Files.Get "files/replica-guard.yaml" | replace "NAMESPACE" .Release.Namespace }}
{{- end }}
