# SPDX-License-Identifier: Apache-2.0
{{- $labels := include "keymoot.labels" (list . "server") }}
{{- $byZone := eq .Values.failureDomain "zone" }}
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- $labels | nindent 4 }}
spec:
  clusterIP: None
  # No server is ready before they have found each other.
  publishNotReadyAddresses: true
  selector: {{- $labels | nindent 4 }}
  ports:
    - {name: clients, port: 7000}
    - {name: peers, port: 7001}
    - {name: https, port: 7002}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
  labels: {{- $labels | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- $labels | nindent 6 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: {{- $labels | nindent 4 }}
spec:
  replicas: 3
  serviceName: {{ .Release.Name }}
  # One server alone never becomes ready.
  podManagementPolicy: Parallel
  # Clients get this time to find a restarted server, before an upgrade stops the next one.
  minReadySeconds: 30
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
    spec:
      {{- include "keymoot.pod" . | nindent 6 }}
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 60
      topologySpreadConstraints:
        - topologyKey: {{ $byZone | ternary "topology.kubernetes.io/zone" "kubernetes.io/hostname" }}
          maxSkew: 1
          minDomains: 3
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: {{- $labels | nindent 14 }}
      initContainers:
        # keymoot-setup reads this container's last words in the pod's status.
        - name: label
          {{- include "keymoot.container" . | nindent 10 }}
          command: [sh, -c, keymoot-prepare label >/dev/termination-log]
          env:
            - name: ZONE
              valueFrom:
                fieldRef:
                  fieldPath: {{ $byZone | ternary "metadata.labels['topology.kubernetes.io/zone']" "spec.nodeName" }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/keymoot}
        - name: configure
          {{- include "keymoot.container" . | nindent 10 }}
          command: [keymoot-prepare, configure]
          env:
            - {name: SERVER, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: LISTEN, value: {{ quote .Values.listen }}}
            - {name: SETTINGS, value: {{ include "keymoot.settings" . | quote }}}
            - {name: REPLACE, value: "run `{{ include "keymoot.replace" . }} replace`"}
          volumeMounts:
            - {name: data, mountPath: /var/lib/keymoot}
            - {name: run, mountPath: /run/keymoot}
            - {name: servers, mountPath: /etc/keymoot/servers, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            {{- include "keymoot.keyMounts" . | nindent 12 }}
      containers:
        - name: server
          {{- include "keymoot.container" . | nindent 10 }}
          command: [keymootd, --config, /run/keymoot/server.conf]
          ports:
            - {name: clients, containerPort: 7000}
            - {name: peers, containerPort: 7001}
            - {name: https, containerPort: 7002}
          resources: {{ toJson .Values.resources }}
          startupProbe:
            httpGet: {scheme: HTTPS, port: https, path: /live}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 300
          livenessProbe:
            httpGet: {scheme: HTTPS, port: https, path: /live}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {scheme: HTTPS, port: https, path: /health}
            periodSeconds: 5
            timeoutSeconds: 5
          volumeMounts:
            - {name: data, mountPath: /var/lib/keymoot}
            - {name: run, mountPath: /run/keymoot, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            {{- include "keymoot.keyMounts" . | nindent 12 }}
      volumes:
        - {name: run, emptyDir: {medium: Memory}}
        - {name: tmp, emptyDir: {medium: Memory}}
        # These Secrets are created only after the pods have started.
        - name: servers
          secret: {secretName: {{ .Release.Name }}-servers, defaultMode: 0440, optional: true}
        - name: master-key
          secret: {secretName: {{ .Release.Name }}-master-key, defaultMode: 0440, optional: true}
        {{- if .Values.hsm.settings }}
        - name: hsm-pin
          secret:
            secretName: {{ required "hsm.settings needs hsm.pinSecret" .Values.hsm.pinSecret }}
            defaultMode: 0440
        {{- end }}
        {{- with .Values.hsm.volume }}
        - {{ merge (dict "name" "hsm") . | toJson }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.storage.size }}}
