# SPDX-License-Identifier: Apache-2.0
# An application that loads /usr/lib/keymoot/keymoot-pkcs11.so; see docs/guides/pods.md.
# The module connects to the servers itself, with the certificate that the sidecar renews.
# Replace registry.example.com with the registry to which you pushed the images.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: web-module
spec:
  replicas: 3
  selector:
    matchLabels: {app: web-module}
  template:
    metadata:
      labels: {app: web-module}
    spec:
      serviceAccountName: web
      automountServiceAccountToken: false
      securityContext:
        # Any user will do, but the application reads the agent's files, so both need the same one.
        runAsUser: 10001
        runAsGroup: 10001
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}

      initContainers:
        # Leave this out, with its volume, if the application's image contains the module.
        - name: keymoot-module
          image: registry.example.com/keymoot-tools
          command: [cp, /usr/lib/keymoot/keymoot-pkcs11.so, /module]
          volumeMounts:
            - {name: module, mountPath: /module}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}

        - name: keymoot-agent
          image: registry.example.com/keymoot-tools
          restartPolicy: Always
          command: [keymoot, agent, --token, web, --bearer-file, /run/keymoot/bearer, --generate]
          # The application starts once the token works. The kubelet cannot reach a loopback port.
          startupProbe:
            exec:
              command:
                - bash
                - -ec
                - |
                  exec 3<>/dev/tcp/127.0.0.1/8200
                  bearer=$(</run/keymoot/bearer)
                  printf 'GET /v1/sys/health HTTP/1.0\r\nX-Vault-Token: %s\r\n\r\n' "$bearer" >&3
                  read -r _ status _ <&3
                  test "$status" = 200
            timeoutSeconds: 10
            periodSeconds: 1
            failureThreshold: 600
          volumeMounts:
            - {name: config, mountPath: /etc/keymoot, readOnly: true}
            - {name: jwt, mountPath: /run/keymoot-jwt, readOnly: true}
            - {name: identity, mountPath: /run/keymoot}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}

      containers:
        - name: web
          image: registry.example.com/web
          command: [/app/server]
          volumeMounts:
            - {name: config, mountPath: /etc/keymoot, readOnly: true}
            - {name: identity, mountPath: /run/keymoot, readOnly: true}
            - {name: module, mountPath: /usr/lib/keymoot, readOnly: true}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}

      volumes:
        - name: config
          configMap: {name: keymoot}
        - name: jwt
          projected:
            sources:
              - serviceAccountToken: {path: token, audience: keymoot, expirationSeconds: 600}
        - name: identity
          emptyDir: {medium: Memory, sizeLimit: 1Mi}
        - name: module
          emptyDir: {}
