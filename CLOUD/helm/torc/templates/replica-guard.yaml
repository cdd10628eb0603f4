{{- /*
A rollback runs the target revision's hooks, and the 0.3.0 chart has none, so only the API server can stop it.
These objects are hooks so that a rollback to an older chart does not delete them.
*/}}
{{- define "torc.guardMetadata" -}}
metadata:
  name: torc-replica-guard-{{ .Release.Namespace }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation
{{- end }}
{{- if .Values.replicaGuard | default dict | dig "enabled" true }}
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
{{ include "torc.guardMetadata" . }}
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
{{ include "torc.guardMetadata" . }}
spec:
  policyName: torc-replica-guard-{{ .Release.Namespace }}
  validationActions: [Deny]
{{- end }}
