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
    {{- $isRecorded := eq (dig "annotations" "torc-recorded-replicas" "" .metadata) (toString .spec.replicas) }}
    {{- $enabled = and $predatesCheck $hasOlderChart $wasScaled (not $isRecorded) }}
  {{- end }}
{{- end }}
{{- if $enabled }}
# Stops Helm from changing the number of pods, even in a rollback that runs no hooks.
# The objects are hooks so that a rollback to an older chart does not delete them.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: torc-replica-guard-{{ .Release.Namespace }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
spec:
  matchConstraints:
    namespaceSelector:
      matchLabels:
        kubernetes.io/metadata.name: {{ .Release.Namespace | quote }}
    # scale.sh uses the subresource statefulsets/scale, which this does not match.
    resourceRules:
      - {apiGroups: [apps], apiVersions: [v1], resources: [statefulsets], resourceNames: [torc], operations: [UPDATE]}
  validations:
    - expression: object.spec.replicas == oldObject.spec.replicas
      message: >-
        the pods are members of a ring, so change their number only with CLOUD/kubernetes/scale.sh.
        If this was a rollback, run helm upgrade with your current values to restore the release's other objects
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: torc-replica-guard-{{ .Release.Namespace }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
spec:
  policyName: torc-replica-guard-{{ .Release.Namespace }}
  validationActions: [Deny]
{{- end }}
