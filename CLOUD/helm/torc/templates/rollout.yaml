{{- define "torc.hookJob" }}
{{- $values := .root.Values }}
{{- $rollout := $values.rollout | default dict }}
{{- $version := regexFind "^v[0-9]+[.][0-9]+[.][0-9]+" .root.Capabilities.KubeVersion.Version }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .name }}
  namespace: {{ .root.Release.Namespace | quote }}
  annotations:
    helm.sh/hook: {{ .hook }}
    # The Job and its log stay until the next run.
    helm.sh/hook-delete-policy: before-hook-creation
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  # A drain that evicts the Job's pod is not a failure: a new pod resumes the work.
  podFailurePolicy:
    rules:
      - action: Ignore
        onPodConditions: [{type: DisruptionTarget, status: "True"}]
  template:
    metadata:
      labels:
        app.kubernetes.io/name: torc-rollout
      {{- with $rollout.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      restartPolicy: Never
      serviceAccountName: {{ .name }}
      enableServiceLinks: false
      terminationGracePeriodSeconds: 1
      {{- range $field := list "imagePullSecrets" "nodeSelector" "tolerations" }}
      {{- with get $values $field }}
      {{ $field }}: {{ toJson . }}
      {{- end }}
      {{- end }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile: {type: RuntimeDefault}
      # The official kubectl image has no shell.
      initContainers:
        - name: shell
          image: {{ $rollout.busyboxImage | default "busybox:1.37.0-musl" | quote }}
          command: [/bin/sh, -ec, "cp /bin/busybox /tools/; /tools/busybox --install -s /tools"]
          resources: &resources
            requests: {cpu: 50m, memory: 64Mi}
            limits: {memory: 256Mi}
          securityContext: &confined
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: tools, mountPath: /tools}
      containers:
        - name: kubectl
          image: {{ $rollout.kubectlImage | default (print "registry.k8s.io/kubectl:" $version) | quote }}
          command: [/tools/sh, /scripts/{{ .script }}]
          env:
            - {name: PATH, value: "/tools:/usr/local/bin:/usr/bin:/bin"}
            - {name: HOME, value: /tools}
            - {name: NAMESPACE, value: {{ .root.Release.Namespace | quote }}}
            - {name: REPLICAS, value: {{ include "torc.replicas" .root | quote }}}
          resources: *resources
          securityContext: *confined
          volumeMounts:
            - {name: tools, mountPath: /tools}
            - {name: scripts, mountPath: /scripts, readOnly: true}
      volumes:
        - {name: tools, emptyDir: {}}
        - {name: scripts, configMap: {name: {{ .name }}}}
{{- end }}

{{- define "torc.jobMetadata" -}}
metadata:
  name: {{ .name }}
  namespace: {{ .root.Release.Namespace | quote }}
  {{- with .hook }}
  annotations:
    helm.sh/hook: {{ . }}
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
  {{- end }}
{{- end }}

{{- /*
A Job's account and scripts. Those of the rollback check are hooks, because the installed revision may lack them.
Those of the rollout also support the check, because revisions of the 0.4.0 chart run it with them.
*/}}
{{- define "torc.jobResources" }}
{{- $release := .root.Release }}
{{- $pods := list }}
{{- range until (include "torc.replicas" .root | int) }}{{ $pods = append $pods (print "torc-" .) }}{{ end }}
{{- /* A Role cannot match names by prefix, and must not expose other Secrets. Helm keeps 10 revisions by default. */}}
{{- $records := list }}
{{- range until 50 }}
{{- $records = append $records (printf "sh.helm.release.v1.%s.v%d" $release.Name (add $release.Revision . 1)) }}
{{- end }}
apiVersion: v1
kind: ServiceAccount
{{ include "torc.jobMetadata" . }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
{{ include "torc.jobMetadata" . }}
rules:
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [torc], verbs: [get]}
  - {apiGroups: [""], resources: [secrets], resourceNames: {{ toJson $records }}, verbs: [get, delete]}
  {{- if not .hook }}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [torc-bootstrap], verbs: [get]}
  - {apiGroups: [""], resources: [pods], resourceNames: {{ toJson $pods }}, verbs: [get]}
  - {apiGroups: [""], resources: [pods/exec], resourceNames: {{ toJson $pods }}, verbs: [get, create]}
  - {apiGroups: [""], resources: [pods/eviction], resourceNames: {{ toJson $pods }}, verbs: [create]}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
{{ include "torc.jobMetadata" . }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ .name }}}
subjects:
  - {kind: ServiceAccount, name: {{ .name }}, namespace: {{ $release.Namespace | quote }}}
---
apiVersion: v1
kind: ConfigMap
{{ include "torc.jobMetadata" . }}
data:
  {{- if not .hook }}
  rollout.sh: |
    {{- .root.Files.Get "files/rollout.sh" | trim | nindent 4 }}
  {{- end }}
  check-replicas.sh: |
    RELEASE={{ $release.Name }}
    RECORDS={{ join " " $records | squote }}
    {{- .root.Files.Get "files/check-replicas.sh" | trim | nindent 4 }}
{{- end }}

{{- if include "torc.rollsOut" . }}
{{- include "torc.jobResources" (dict "root" . "name" "torc-rollout") }}
---
{{- include "torc.jobResources" (dict "root" . "name" "torc-rollback-check" "hook" "pre-rollback") }}
---
{{- include "torc.hookJob" (dict "root" . "name" "torc-rollback-check" "hook" "pre-rollback" "script" "check-replicas.sh") }}
---
{{- include "torc.hookJob" (dict "root" . "name" "torc-rollout" "hook" "post-upgrade,post-rollback" "script" "rollout.sh") }}
{{- end }}
