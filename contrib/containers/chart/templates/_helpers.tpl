{{/* SPDX-License-Identifier: Apache-2.0 */}}

{{/* The argument is a list of the root and a component. */}}
{{- define "keymoot.labels" -}}
app.kubernetes.io/name: keymoot
app.kubernetes.io/instance: {{ (first .).Release.Name }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{- define "keymoot.servers" -}}
{{ .Release.Name }}-0 {{ .Release.Name }}-1 {{ .Release.Name }}-2
{{- end }}

{{- define "keymoot.domain" -}}
.{{ .Release.Name }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* With the Secret of another namespace, a command would act on that one's servers. */}}
{{- define "keymoot.checkAdmin" -}}
grep -qF {{ include "keymoot.domain" . }}: /etc/keymoot/admin/operator.conf ||
{ echo "the Secret {{ .Release.Name }}-admin is that of servers elsewhere"; exit 1; }
{{- end }}

{{- define "keymoot.replace" -}}
kubectl -n {{ .Release.Namespace }} create job --from=cronjob/{{ .Release.Name }}-replace
{{- end }}

{{/* What all pods have in common. OnRootMismatch keeps the data's files closed to the group. */}}
{{- define "keymoot.pod" -}}
enableServiceLinks: false
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{/* What all containers have in common. */}}
{{- define "keymoot.container" -}}
image: {{ required "image is not set; add --set image=REGISTRY/keymoot-server:TAG" .Values.image }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* Lines of server.conf. Helm reads numbers as floats, which it would print with an exponent. */}}
{{- define "keymoot.lines" -}}
{{- range $name, $value := . }}
{{ $name }} = {{ kindIs "float64" $value | ternary (int64 $value) $value }}
{{- end }}
{{- end }}

{{- define "keymoot.settings" -}}
{{ include "keymoot.lines" .Values.settings }}
{{- with .Values.hsm.settings }}
[hsm]
pin = file:/etc/keymoot/hsm/pin
{{- include "keymoot.lines" . }}
{{- end }}
{{- end }}

{{/* The mounts of a container that uses keys. */}}
{{- define "keymoot.keyMounts" -}}
- {name: master-key, mountPath: /etc/keymoot/master-key, readOnly: true}
{{- if .Values.hsm.settings }}
- {name: hsm-pin, mountPath: /etc/keymoot/hsm, readOnly: true}
{{- end }}
{{- if .Values.hsm.volume }}
- {name: hsm, mountPath: /opt/hsm}
{{- end }}
{{- end }}

{{/* The pod of keymoot-setup. The argument is a list of the root and the command. */}}
{{- define "keymoot.setup" -}}
{{- $root := first . -}}
metadata:
  labels: {{- include "keymoot.labels" (list $root "setup") | nindent 4 }}
spec:
  {{- include "keymoot.pod" $root | nindent 2 }}
  serviceAccountName: {{ $root.Release.Name }}-setup
  restartPolicy: Never
  containers:
    - name: setup
      {{- include "keymoot.container" $root | nindent 6 }}
      command: [keymoot-setup, kubernetes, {{ last . }}]
      env:
        - {name: RELEASE, value: {{ quote $root.Release.Name }}}
        - {name: CLUSTER, value: {{ quote $root.Values.cluster }}}
        - {name: SERVERS, value: {{ include "keymoot.servers" $root }}}
        - {name: DOMAIN, value: {{ include "keymoot.domain" $root }}}
      volumeMounts:
        - {name: state, mountPath: /etc/keymoot}
        - {name: tmp, mountPath: /tmp}
  volumes:
    - {name: state, emptyDir: {medium: Memory}}
    - {name: tmp, emptyDir: {medium: Memory}}
{{- end }}
