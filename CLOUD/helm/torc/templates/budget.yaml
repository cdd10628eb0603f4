# Drains of machines take one pod at a time: with n = 3 a second one would cost quorums.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: torc
  namespace: {{ .Release.Namespace | quote }}
  labels:
    app.kubernetes.io/name: torc
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: torc
  # A pod that is not ready guards nothing: let its machine be drained.
  unhealthyPodEvictionPolicy: AlwaysAllow
