# SPDX-License-Identifier: Apache-2.0
{{- $labels := include "keymoot.labels" (list . "admin") }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-admin
  labels: {{- $labels | nindent 4 }}
spec:
  replicas: {{ .Values.admin.replicas }}
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
      annotations: {kubectl.kubernetes.io/default-container: admin}
    spec:
      {{- include "keymoot.pod" . | nindent 6 }}
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 1
      # Commands that write PINs need a directory of their own user.
      initContainers:
        - name: home
          {{- include "keymoot.container" . | nindent 10 }}
          command:
            - sh
            - -ec
            - |
              {{- include "keymoot.checkAdmin" . | nindent 14 }}
              mkdir -pm 700 /tmp/admin
          volumeMounts:
            - {name: admin, mountPath: /etc/keymoot/admin, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      containers:
        - name: admin
          {{- include "keymoot.container" . | nindent 10 }}
          command: [sleep, infinity]
          workingDir: /tmp/admin
          env:
            - {name: HOME, value: /tmp/admin}
            - {name: KEYMOOT_CONF, value: /etc/keymoot/admin/operator.conf}
          volumeMounts:
            - {name: admin, mountPath: /etc/keymoot/admin, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: admin
          secret: {secretName: {{ .Release.Name }}-admin, defaultMode: 0440}
        - {name: tmp, emptyDir: {medium: Memory}}
