# SPDX-License-Identifier: Apache-2.0
{{- $labels := include "keymoot.labels" (list . "backup") }}
{{- $backup := .Values.backup }}
{{- $certificates := $backup.custodians | values | compact | uniq }}
{{- if and (or $backup.claim $backup.custodians) (le (len $certificates) (int $backup.quorum)) }}
{{- fail "backup.custodians needs more than backup.quorum, so that one may lose their key; add --set-file backup.custodians.NAME=FILE" }}
{{- end }}
{{- if and $backup.custodians (not $backup.claim) }}
{{- fail "backup.claim is not set; name a PersistentVolumeClaim for the backups" }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-custodians
  labels: {{- $labels | nindent 4 }}
data:
  {{- range $name, $certificate := $backup.custodians }}
  {{ $name }}.crt: {{ quote $certificate }}
  {{- end }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ .Release.Name }}-backup
  labels: {{- $labels | nindent 4 }}
spec:
  suspend: {{ not $backup.claim }}
  schedule: {{ quote $backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # A pod that cannot start must not hold up the later backups.
      activeDeadlineSeconds: 3600
      template:
        metadata:
          labels: {{- $labels | nindent 12 }}
        spec:
          {{- include "keymoot.pod" . | nindent 10 }}
          automountServiceAccountToken: false
          restartPolicy: Never
          containers:
            - name: backup
              {{- include "keymoot.container" . | nindent 14 }}
              command:
                - sh
                - -ec
                - |
                  {{- include "keymoot.checkAdmin" . | nindent 18 }}
                  exec /usr/libexec/keymoot/scheduled-backup
              env:
                - {name: KEYMOOT, value: keymoot}
                - {name: CONFIG, value: /etc/keymoot/admin/operator.conf}
                - {name: AUDIT_CONFIG, value: /etc/keymoot/admin/auditor.conf}
                - {name: MASTER_KEY, value: /etc/keymoot/master-key/master.key}
                - {name: CUSTODIANS, value: /etc/keymoot/custodians/*.crt}
                - {name: QUORUM, value: {{ quote $backup.quorum }}}
                - {name: KEEP, value: {{ $backup.keep | default "" | quote }}}
                - {name: DIRECTORY, value: /var/backups/keymoot}
              volumeMounts:
                - {name: backups, mountPath: /var/backups/keymoot}
                - {name: custodians, mountPath: /etc/keymoot/custodians, readOnly: true}
                - {name: master-key, mountPath: /etc/keymoot/master-key, readOnly: true}
                - {name: admin, mountPath: /etc/keymoot/admin, readOnly: true}
          volumes:
            - name: backups
              persistentVolumeClaim: {claimName: {{ $backup.claim | default "backup.claim-is-not-set" }}}
            - name: custodians
              configMap: {name: {{ .Release.Name }}-custodians}
            - name: master-key
              secret: {secretName: {{ .Release.Name }}-master-key, defaultMode: 0440}
            - name: admin
              secret:
                secretName: {{ .Release.Name }}-admin
                defaultMode: 0440
                items:
                  - {key: ca.crt, path: ca.crt}
                  {{- range $role := list "operator" "auditor" }}
                  {{- range list "conf" "crt" "key" }}
                  - {key: {{ $role }}.{{ . }}, path: {{ $role }}.{{ . }}}
                  {{- end }}
                  {{- end }}
