# SPDX-License-Identifier: Apache-2.0
# See docs/guides/containers.md and docs/reference/containers.md.

# The image keymoot-server in your registry, with its tag. Required.
image: ""
imagePullSecrets: []

# Do not change these three after the first install. There are always three servers.
cluster: prod
clusterDomain: cluster.local
# What fails as a whole: zone, or node if the nodes have no zones. Each server needs its own.
failureDomain: zone

# Each server's volume. An empty class is the default one. Kubernetes refuses later changes.
storage:
  className: ""
  size: 10Gi

# The address to listen on. If pods have only IPv6, use "[::]".
listen: 0.0.0.0

# Further settings of server.conf, such as {log_level: debug}.
settings: {}

resources:
  requests: {cpu: 100m, memory: 256Mi}
nodeSelector: {}
tolerations: []

hsm:
  # The section [hsm] of server.conf, except for `pin`, such as:
  #   {preset: luna, library: /opt/hsm/libCryptoki2_64.so, token: keymoot}
  settings: {}
  # A Secret of yours, with the user PIN under the key `pin`.
  pinSecret: ""
  # The source of a volume at /opt/hsm, with the vendor's library and its files, such as:
  #   {persistentVolumeClaim: {claimName: luna-client}}
  volume: {}

# The CronJob is suspended until `claim` is set.
backup:
  # A PersistentVolumeClaim of yours, which gets the backups and the audit log.
  claim: ""
  # The custodians' certificates by name, and how many of them can open a backup: fewer than all.
  custodians: {}
  quorum: 2
  schedule: "15 2 * * *"
  # The number of backups to keep; 0 keeps all.
  keep: 0

# A pod for `kubectl exec`, with the keys of an operator, an officer and an auditor.
admin:
  replicas: 1
