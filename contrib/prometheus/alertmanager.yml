# SPDX-License-Identifier: Apache-2.0
# An Alertmanager configuration that calls webhooks; see docs/guides/prometheus.md.
# Change the two URLs.
route:
  receiver: operators
  group_by: [job, alertname]
  group_wait: 15s
  group_interval: 1m
  repeat_interval: 4h
  routes:
    - receiver: officers
      matchers:
        - alertname =~ "Keymoot(Approval|Policy|KeysNon|Rotation|Pin|Decryptions|RequestsDenied).*"

receivers:
  - name: operators
    webhook_configs:
      - url: https://hooks.example.com/operators
  - name: officers
    webhook_configs:
      - url: https://hooks.example.com/officers
