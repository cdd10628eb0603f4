# Stops Helm from changing the number of pods, even in a rollback that runs no hooks. scale.sh and the chart install it.
# The objects are hooks so that a rollback to an older chart does not delete them.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: torc-replica-guard-NAMESPACE
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
spec:
  matchConstraints:
    namespaceSelector:
      matchLabels:
        kubernetes.io/metadata.name: "NAMESPACE"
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
  name: torc-replica-guard-NAMESPACE
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
spec:
  policyName: torc-replica-guard-NAMESPACE
  validationActions: [Deny]
