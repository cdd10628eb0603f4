{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: torc
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- merge (dict "app.kubernetes.io/name" "torc") .Values.serviceMonitor.labels | toYaml | nindent 4 }}
spec:
  # The alert rules expect the job `torc`.
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      app.kubernetes.io/name: torc
  endpoints:
    - port: admin
      path: /metrics
      # Without it, the number of series grows with the square of the nodes.
      params: {peers: [few]}
      {{- if .Values.security.enabled }}
      scheme: https
      authorization:
        credentials: {name: torc-metrics, key: token}
      tlsConfig:
        serverName: torc.{{ include "torc.domain" . }}
        ca:
          secret: {name: torc-metrics, key: ca.pem}
      {{- end }}
      interval: {{ .Values.serviceMonitor.interval | quote }}
{{- end }}
