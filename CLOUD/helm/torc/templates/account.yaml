# The pods ask Kubernetes for nothing, so they carry no token for it.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: torc
  namespace: {{ .Release.Namespace | quote }}
  labels:
    app.kubernetes.io/name: torc
automountServiceAccountToken: false
