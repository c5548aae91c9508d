# SPDX-License-Identifier: Apache-2.0
# A Prometheus configuration that scrapes a keymoot cluster over TLS; see
# docs/reference/monitoring.md. `keymoot enroll --prometheus` writes the files in keymoot/. Relative
# paths begin at the directory of this file.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - keymoot.rules.yml
  # The hash of the reviewed policy, if there is one; see docs/guides/prometheus.md.
  - keymoot.policy*.yml

alerting:
  alertmanagers:
    - static_configs:
        - targets:
            - localhost:9093

scrape_configs:
  # One job for each cluster. The rules and the dashboard expect its name to begin with "keymoot".
  - job_name: keymoot
    scheme: https
    tls_config:
      # The /var/lib/keymoot/metrics.crt of every server, one after the other.
      ca_file: keymoot/metrics.crt
      cert_file: keymoot/auditor.crt
      key_file: keymoot/auditor.key
      # Every server's certificate has this name. It is not looked up.
      server_name: keymoot.internal
    file_sd_configs:
      - files: [keymoot/servers/*.json]
