{{- include "torc.checkIdentity" . }}
{{- $templateSize := include "torc.templateSize" . }}
{{- $hasGrown := ne $templateSize (toString .Values.storage.size) }}
{{- $affinity := .Values.affinity | default dict }}
{{- if and .Values.zones $affinity.nodeAffinity }}{{ fail "set either zones or affinity.nodeAffinity" }}{{ end }}
{{- $scrape := dict "prometheus.io/scrape" "true" "prometheus.io/port" "9081" "prometheus.io/path" "/metrics" "prometheus.io/param_peers" "few" "prometheus.io/scheme" (include "torc.scheme" .) }}
{{- $checksum := dict "checksum/config" (include (print .Template.BasePath "/config.yaml") . | sha256sum) -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: torc
  namespace: {{ .Release.Namespace | quote }}
  labels:
    app.kubernetes.io/name: torc
  {{- if or .Values.nodePrefix $hasGrown }}
  # Read by the scripts.
  annotations:
    {{- if $hasGrown }}
    torc-storage-size: {{ quote .Values.storage.size }}
    {{- end }}
    {{- with .Values.nodePrefix }}
    torc-node-prefix: {{ quote . }}
    {{- end }}
    {{- with .Values.join }}
    torc-join: {{ join "," . | quote }}
    {{- end }}
  {{- end }}
spec:
  # Changed by scale.sh: a node leaves the ring before its pod goes, so not by hand, and not by an autoscaler.
  replicas: {{ include "torc.replicas" . }}
  serviceName: torc-peers
  # All at once: a node is ready when it sees a majority, so none would ever be after all were down.
  podManagementPolicy: Parallel
  # With Parallel, RollingUpdate stops a pod even while another is down. rollout.sh replaces them safely.
  updateStrategy:
    type: OnDelete
    # Clears the default that the API server added to an existing set.
    rollingUpdate: null
  # A volume goes only when its node has left the ring; scale.sh removes it then.
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  selector:
    matchLabels:
      app.kubernetes.io/name: torc
  template:
    metadata:
      labels:
        app.kubernetes.io/name: torc
      annotations:
        {{- mergeOverwrite $scrape (.Values.podAnnotations | default dict) $checksum | toYaml | nindent 8 }}
    spec:
      serviceAccountName: torc
      automountServiceAccountToken: false
      enableServiceLinks: false
      # The sleep of preStop, then at most ten seconds in which the node stops in order, twice over.
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      {{- range $field := list "imagePullSecrets" "nodeSelector" "tolerations" }}
      {{- with get $.Values $field }}
      {{ $field }}: {{ toJson . }}
      {{- end }}
      {{- end }}
      affinity:
        {{- with .Values.zones }}
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions:
                  - key: topology.kubernetes.io/zone
                    operator: In
                    values: {{ toJson . }}
        {{- end }}
        {{- range $kind, $rules := $affinity }}
        {{- if or $rules (eq $kind "podAntiAffinity") }}
        {{ $kind }}: {{ toJson $rules }}
        {{- end }}
        {{- end }}
        {{- if not (hasKey $affinity "podAntiAffinity") }}
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: torc
        {{- end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: torc
      initContainers:
        - name: pki
          image: {{ .Values.image | quote }}
          command: ["/bin/sh", "/etc/torc/pki.sh"]
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: TORC_NAME
              value: {{ .Values.nodePrefix }}$(POD_NAME)
          resources:
            requests: {cpu: 50m, memory: 32Mi}
            limits: {memory: 64Mi}
          securityContext: &confined
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: config
              mountPath: /etc/torc
              readOnly: true
            - name: ca
              mountPath: /ca
              readOnly: true
            - name: issue
              mountPath: /issue
            - name: pki
              mountPath: /pki
      containers:
        - name: torc
          image: {{ .Values.image | quote }}
          command: ["/bin/sh", "/etc/torc/start.sh"]
          env:
            - name: TORC_CONFIG
              value: /etc/torc/torc.toml
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: TORC_NAME
              value: {{ .Values.nodePrefix }}$(POD_NAME)
            # A folder below the volume: a new file system has a lost+found of its own.
            - name: TORC_DATA
              value: /data/torc
            # The name stays with the pod, its address does not; a member's address is part of the ring.
            - name: TORC_ADVERTISE_PEER
              value: $(POD_NAME).torc-peers.{{ include "torc.domain" . }}:7081
            - name: TORC_ADVERTISE_HTTP
              value: $(POD_NAME).torc-peers.{{ include "torc.domain" . }}:8081
            # Whom a new node asks to be taken in. Pods with these numbers are there for as long as the set is.
            - name: SEEDS
              value: >-
                {{- range .Values.join }}
                {{ . }}
                {{- end }}
                torc-0.torc-peers.{{ include "torc.domain" . }}:7081
                torc-1.torc-peers.{{ include "torc.domain" . }}:7081
                torc-2.torc-peers.{{ include "torc.domain" . }}:7081
            - name: POD_ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
            {{- if .Values.security.enabled }}
            - name: TORC_TLS_CERT
              value: /pki/$(TORC_NAME).pem
            - name: TORC_TLS_KEY
              value: /pki/$(TORC_NAME).key
            - name: TORC_ADMIN_TOKEN_FILE
              value: /token/token
            # For commands run through `kubectl exec`.
            - name: TORC_TOKEN_FILE
              value: /token/token
            - name: TORC_CA
              value: /pki/ca.pem
            {{- end }}
            {{- if (.Values.resp).enabled }}
            # Also read by rollout.sh, which creates the missing buckets.
            - name: TORC_RESP_BUCKETS
              {{- with .Values.resp.buckets }}
              value: {{ join "," . | quote }}
              {{- else }}
              # A cluster from before 0.4.0 lacks the key, and keeps the bucket `default`.
              valueFrom:
                configMapKeyRef:
                  name: torc-bootstrap
                  key: resp-buckets
                  optional: true
              {{- end }}
            {{- end }}
            {{- if not .Values.join }}
            # Made by bring-up.sh, once.
            - name: BOOTSTRAP_POD
              valueFrom:
                configMapKeyRef:
                  name: torc-bootstrap
                  key: pod
                  optional: true
            {{- end }}
          ports:
            - name: http
              containerPort: 8081
              protocol: TCP
            - name: admin
              containerPort: 9081
              protocol: TCP
            - name: peer
              containerPort: 7081
              protocol: UDP
            {{- if (.Values.resp).enabled }}
            - name: resp
              containerPort: 6379
              protocol: TCP
            {{- end }}
          # Opening a store after a crash reads its log: the listeners come after that.
          startupProbe:
            httpGet: {path: /health/live, port: admin, scheme: {{ include "torc.scheme" . | upper }}}
            periodSeconds: 5
            timeoutSeconds: 3
            failureThreshold: 120
          # A node without a majority is alive: restarting it helps nobody. The admin port still
          # responds when clients have used up the data port's connections.
          livenessProbe:
            httpGet: {path: /health/live, port: admin, scheme: {{ include "torc.scheme" . | upper }}}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # scale.sh creates the file to keep clients away from a node that is about to leave.
          readinessProbe:
            exec:
              command: [/bin/sh, -c, 'test ! -e "$TORC_DATA.draining" && exec torc health']
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 2
          lifecycle:
            preStop:
              # The pod is taken out of the services at the same time; until that has reached every
              # machine, requests still come, and are served.
              sleep:
                seconds: 8
          # No limit of CPU: a node that is throttled looks dead to the others. Whole machines are better still.
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext: *confined
          volumeMounts:
            - name: config
              mountPath: /etc/torc
              readOnly: true
            - name: pki
              mountPath: /pki
              readOnly: true
            - name: data
              mountPath: /data
            {{- if .Values.security.enabled }}
            - name: token
              mountPath: /token
              readOnly: true
            {{- end }}
      volumes:
        {{- if .Values.security.enabled }}
        - name: token
          secret:
            secretName: torc-admin
        {{- end }}
        - name: config
          configMap:
            name: torc
        # The cluster's authority (bring-up.sh). Only the init container sees it.
        - name: ca
          secret:
            secretName: torc-ca
            items:
              - {key: ca.pem, path: ca.pem}
              - {key: ca.key, path: ca.key}
        - name: issue
          emptyDir: {medium: Memory, sizeLimit: 1Mi}
        - name: pki
          emptyDir: {medium: Memory, sizeLimit: 1Mi}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        labels:
          app.kubernetes.io/name: torc
      spec:
        # One process for a data directory, whatever happens to a machine.
        accessModes: [ReadWriteOncePod]
        {{- with .Values.storage.className }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests:
            storage: {{ $templateSize }}
