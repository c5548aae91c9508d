# SPDX-License-Identifier: Apache-2.0
# The Job creates the Secrets. They are not part of the release, so Helm never sees, replaces or
# deletes them, and the Job may change only that of the servers.
{{- $name := printf "%s-setup" .Release.Name }}
{{- $labels := include "keymoot.labels" (list . "setup") }}
{{- $pod := include "keymoot.setup" (list . "create") }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [pods]
    resourceNames: {{ include "keymoot.servers" . | splitList " " | toJson }}
    verbs: [get]
  - apiGroups: [""]
    resources: [secrets]
    verbs: [create]
  - apiGroups: [""]
    resources: [secrets]
    resourceNames:
      - {{ .Release.Name }}-admin
      - {{ .Release.Name }}-ca
      - {{ .Release.Name }}-master-key
    verbs: [get]
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [{{ .Release.Name }}-servers]
    verbs: [get, update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace }}}
---
# This is no hook, because it runs while the pods start. A Job cannot be changed, so its name
# depends on its pod.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-{{ sha256sum $pod | trunc 8 }}
  labels: {{- $labels | nindent 4 }}
spec:
  template: {{- $pod | nindent 4 }}
{{- range list "replace" "restore" }}
---
# This never runs by itself. It is the template for `kubectl create job --from`.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $.Release.Name }}-{{ . }}
  labels: {{- $labels | nindent 4 }}
spec:
  suspend: true
  schedule: "0 0 30 2 *"
  jobTemplate:
    spec:
      # A forgotten Job must not replace a server that loses its volume later.
      activeDeadlineSeconds: 3600
      backoffLimit: 2
      ttlSecondsAfterFinished: 3600
      template: {{- include "keymoot.setup" (list $ .) | nindent 8 }}
{{- end }}
