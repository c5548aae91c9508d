# SPDX-License-Identifier: Apache-2.0
# Alerting rules for keymoot. Each Prometheus job is one cluster, and its name must begin with
# "keymoot". The servers apply their own health rules, and export the results as keymoot_finding.
# The thresholds here are for rates and trends; adjust them to your site, and test changes with
# `promtool test rules keymoot.rules.test.yml`.
groups:
  - name: keymoot-availability
    rules:
      - alert: KeymootTargetsMissing
        expr: |
          absent(up{job=~"keymoot.*"})
          or (group by (job) (last_over_time(keymoot_healthy[1d]))
            unless group by (job) (up{job=~"keymoot.*"}))
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "A cluster has no targets in a job whose name begins with keymoot."
          runbook_url: docs/reference/runbooks.md#keymoottargetsmissing

      - alert: KeymootClusterUnavailable
        expr: |
          max by (job) (up{job=~"keymoot.*"}) == 0
          or max by (job) (keymoot_healthy) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No server of {{ $labels.job }} is reachable and healthy."
          runbook_url: docs/reference/runbooks.md#keymootclusterunavailable

      - alert: KeymootNoQuorum
        expr: max by (job) (keymoot_raft_has_quorum) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has no leader with a majority."
          runbook_url: docs/reference/runbooks.md#keymootnoquorum

      - alert: KeymootServerDown
        expr: up{job=~"keymoot.*"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}."
          runbook_url: docs/reference/runbooks.md#keymootserverdown

      - alert: KeymootServerUnhealthy
        expr: keymoot_healthy == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Applications cannot use all keys on {{ $labels.instance }}."
          runbook_url: docs/reference/runbooks.md#keymootserverunhealthy

      - alert: KeymootFindingsMissing
        expr: keymoot_healthy unless on (job, instance) keymoot_finding
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is older than these rules, so some alerts cannot fire."
          runbook_url: docs/reference/runbooks.md#keymootfindingsmissing

      - alert: KeymootMemberUnreachable
        expr: min by (job, member) (keymoot_member_up) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A server of {{ $labels.job }} has no contact with {{ $labels.member }}."
          runbook_url: docs/reference/runbooks.md#keymootmemberunreachable

      - alert: KeymootMemberLagging
        expr: |
          max by (job, member) (keymoot_member_lag_entries)
          and on (job, member) keymoot_finding{topic="lag"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.member }} is {{ $value }} log entries behind."
          runbook_url: docs/reference/runbooks.md#keymootmemberlagging

      - alert: KeymootFrequentElections
        expr: max by (job) (changes(keymoot_raft_term[15m])) > 4
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has held {{ $value }} elections in 15 minutes."
          runbook_url: docs/reference/runbooks.md#keymootfrequentelections

      - alert: KeymootClockSkew
        # Only Prometheus's clock shows that all servers are wrong alike, or that the only one is.
        expr: |
          group without (topic, severity) (keymoot_finding{topic="clock"} > 0
            or abs(keymoot_time_seconds - timestamp(keymoot_time_seconds)) > 15)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} differs from the cluster's or Prometheus's."
          runbook_url: docs/reference/runbooks.md#keymootclockskew

      - alert: KeymootRequestsRetried
        expr: |
          sum by (job, instance) (rate(keymoot_requests_total{outcome="retry"}[5m]))
            / sum by (job, instance) (rate(keymoot_requests_total[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} tells clients to retry over 5% of requests."
          runbook_url: docs/reference/runbooks.md#keymootrequestsretried

      - alert: KeymootHighLatency
        expr: |
          histogram_quantile(0.99, sum by (job, instance, le) (
            rate(keymoot_request_duration_seconds_bucket{operation="use"}[5m]))) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "1% of key operations on {{ $labels.instance }} take over 250 ms."
          runbook_url: docs/reference/runbooks.md#keymoothighlatency

      - alert: KeymootServerSlow
        expr: keymoot_finding{topic="slow"} > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The key process, HSM or network of {{ $labels.instance }} is slow."
          runbook_url: docs/reference/runbooks.md#keymootserverslow

      - alert: KeymootHsmDown
        expr: keymoot_hsm_up == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The HSM of {{ $labels.instance }} is unavailable."
          runbook_url: docs/reference/runbooks.md#keymoothsmdown

      - alert: KeymootHsmRestarting
        expr: increase(keymoot_hsm_restarts_total[30m]) > 2
        labels: {severity: warning}
        annotations:
          summary: "The HSM library of {{ $labels.instance }} keeps crashing or hanging."
          runbook_url: docs/reference/runbooks.md#keymoothsmrestarting

  - name: keymoot-storage
    rules:
      - alert: KeymootDataDiskLow
        expr: group without (topic, severity) (keymoot_finding{topic="disk"} > 0)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The data disk of {{ $labels.instance }} is nearly full."
          runbook_url: docs/reference/runbooks.md#keymootdatadisklow

      - alert: KeymootAuditWarning
        expr: keymoot_audit_warnings > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The audit log of {{ $labels.instance }} is short of space or was damaged."
          runbook_url: docs/reference/runbooks.md#keymootauditwarning

      - alert: KeymootAuditRecordsDropped
        expr: increase(keymoot_audit_early_drops_total[1h]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has dropped audit records before their retention ended."
          runbook_url: docs/reference/runbooks.md#keymootauditrecordsdropped

      - alert: KeymootBackupOld
        expr: max by (job) (keymoot_finding{topic=~"backup-missed|backup-old"}) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has no recent backup."
          runbook_url: docs/reference/runbooks.md#keymootbackupold

  - name: keymoot-security
    rules:
      - alert: KeymootStatusWarning
        # Covers each finding that has no alert of its own.
        expr: |
          max by (job, topic) (keymoot_finding{severity!="notice", topic!~
            "not-serving|lag|clock|slow|hsm|disk|audit|backup-missed|backup-old|pins|alerts"}) > 0
        labels: {severity: warning}
        annotations:
          summary: "`keymoot cluster status` has a finding about {{ $labels.topic }}."
          runbook_url: docs/reference/runbooks.md#keymootstatuswarning

      - alert: KeymootKeyCertificateExpired
        # KeymootStatusWarning gives the notice. A server without a lease may have missed a renewal.
        expr: max by (job) (keymoot_key_certificate_expiry_timestamp_seconds > 0) < time()
        labels: {severity: critical}
        annotations:
          summary: "The certificate of a key in {{ $labels.job }} has expired."
          runbook_url: docs/reference/runbooks.md#keymootkeycertificateexpired

      - alert: KeymootRotationOverdue
        # After an election, no server has this metric until the new leader has checked all keys.
        expr: last_over_time((max by (job) (keymoot_rotations_overdue))[1h:1m]) > 0
        for: 2h
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} keys or secrets in {{ $labels.job }} are overdue for rotation."
          runbook_url: docs/reference/runbooks.md#keymootrotationoverdue

      - alert: KeymootKeysNoncompliant
        expr: |
          last_over_time((max by (job) (keymoot_keys_noncompliant{reason="disallowed"}))[1h:1m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "The policy of {{ $labels.job }} disallows the algorithms of {{ $value }} keys."
          runbook_url: docs/reference/runbooks.md#keymootkeysnoncompliant

      - alert: KeymootApprovalPending
        # A server that is cut off does not learn that an approval has ended.
        expr: |
          group by (job, approval, requester) (keymoot_approval_expiry_timestamp_seconds
            and on (job, instance) max_over_time(keymoot_raft_has_quorum[1m]) == 1)
        labels: {severity: info}
        annotations:
          summary: >-
            {{ $labels.requester }} asks for a change in {{ $labels.job }}:
            keymoot approval approve {{ $labels.approval }}
          runbook_url: docs/reference/runbooks.md#keymootapprovalpending

      - alert: KeymootPolicyDrift
        # You record keymoot:policy_expected; see docs/guides/prometheus.md.
        expr: |
          group by (job) (topk by (job) (1, keymoot_policy_version)
            unless on (job, sha256) keymoot:policy_expected)
          and on (job) keymoot:policy_expected
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The policy in force in {{ $labels.job }} is not the reviewed one."
          runbook_url: docs/reference/runbooks.md#keymootpolicydrift

      - alert: KeymootPinLockedOut
        expr: max by (job) (keymoot_pin_lockouts) > 0
        labels: {severity: warning}
        annotations:
          summary: "An application of {{ $labels.job }} is locked out of a PIN."
          runbook_url: docs/reference/runbooks.md#keymootpinlockedout

      - alert: KeymootDecryptionsFailing
        expr: sum by (job) (increase(keymoot_decryptions_total{outcome="error"}[10m])) > 100
        labels: {severity: warning}
        annotations:
          summary: "Over 100 decryptions or unwraps have failed in {{ $labels.job }} in 10 minutes."
          runbook_url: docs/reference/runbooks.md#keymootdecryptionsfailing

      - alert: KeymootRequestsDenied
        expr: sum by (job) (increase(keymoot_requests_total{outcome="denied"}[10m])) > 100
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has denied over 100 requests within 10 minutes."
          runbook_url: docs/reference/runbooks.md#keymootrequestsdenied

      - alert: KeymootPolicyAlertOpen
        expr: max by (job) (keymoot_alerts_open) > 0
        labels: {severity: critical}
        annotations:
          summary: "A rule in the policy of {{ $labels.job }} has raised an alert."
          runbook_url: docs/reference/runbooks.md#keymootpolicyalertopen

  # The name of a job of KMIP gateways must begin with "kmip".
  - name: keymoot-kmip
    rules:
      - alert: KeymootKmipGatewayUnavailable
        expr: up{job=~"kmip.*"} == 0 or keymoot_kmip_cluster_available == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The KMIP gateway {{ $labels.instance }} is down or cannot use its token."
          runbook_url: docs/reference/runbooks.md#keymootkmipgatewayunavailable

      - alert: KeymootKmipOperationsFailing
        expr: |
          sum by (job, client) (
            rate(keymoot_kmip_operations_total{result=~"denied|unavailable"}[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Operations of the KMIP client {{ $labels.client }} keep failing."
          runbook_url: docs/reference/runbooks.md#keymootkmipoperationsfailing

      - alert: KeymootKmipHandshakesFailing
        expr: rate(keymoot_kmip_handshakes_failed_total[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "TLS handshakes with the KMIP gateway {{ $labels.instance }} keep failing."
          runbook_url: docs/reference/runbooks.md#keymootkmiphandshakesfailing

      - alert: KeymootKmipCertificateExpiring
        expr: keymoot_kmip_certificate_expiry_timestamp_seconds - time() < 30 * 24 * 3600
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The certificate of the KMIP gateway {{ $labels.instance }} expires soon."
          runbook_url: docs/reference/runbooks.md#keymootkmipcertificateexpiring
