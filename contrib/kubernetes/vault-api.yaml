# SPDX-License-Identifier: Apache-2.0
# An application that speaks Vault's API, with the agent as a sidecar; see
# docs/guides/pods.md. The application gets the agent's bearer token, but neither the JWT
# nor the certificate's key.
# Replace registry.example.com with the registry to which you pushed the images.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: web-vault-api
spec:
  replicas: 3
  selector:
    matchLabels: {app: web-vault-api}
  template:
    metadata:
      labels: {app: web-vault-api}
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
        - name: keymoot-agent
          image: registry.example.com/keymoot-tools
          restartPolicy: Always
          command: [keymoot, agent, --token, web, --bearer-file, /run/vault/token, --generate]
          # The application starts once the token works. The kubelet cannot reach a loopback port.
          startupProbe:
            exec:
              command:
                - bash
                - -ec
                - |
                  exec 3<>/dev/tcp/127.0.0.1/8200
                  bearer=$(</run/vault/token)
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
            - {name: bearer, mountPath: /run/vault}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}

      containers:
        - name: web
          image: registry.example.com/web
          command: [sh, -c, "VAULT_TOKEN=$(cat /run/vault/token) exec /app/server"]
          env:
            - {name: VAULT_ADDR, value: "http://127.0.0.1:8200"}
          volumeMounts:
            - {name: bearer, mountPath: /run/vault, readOnly: true}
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
        - name: bearer
          emptyDir: {medium: Memory, sizeLimit: 1Mi}
