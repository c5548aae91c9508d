# SPDX-License-Identifier: Apache-2.0
# The client configuration of all pods in a namespace; see docs/guides/pods.md. It holds no
# secret. Fill in the cluster's name, its servers and its CA certificate.
apiVersion: v1
kind: ConfigMap
metadata:
  name: keymoot
data:
  client.conf: |
    cluster = prod
    ca = ca.crt
    jwt = /run/keymoot-jwt/token
    certificate = /run/keymoot/client.crt
    key = /run/keymoot/client.key

    [servers]
    a = a 192.0.2.1:7000
    b = b 192.0.2.2:7000
    c = c 192.0.2.3:7000
  ca.crt: |
    Replace this line with the content of ca.crt.
