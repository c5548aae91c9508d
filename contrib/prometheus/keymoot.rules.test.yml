# SPDX-License-Identifier: Apache-2.0
# Unit tests of the alerting rules: promtool test rules keymoot.rules.test.yml
# Each test lists all alerts that fire before, during and after an incident. Most have only
# the series that they need, so they leave out the alerts about missing targets and findings.
rule_files: [keymoot.rules.yml]
evaluation_interval: 1m

tests:
  - name: one server is down, then all
    interval: 1m
    input_series:
      - series: up{job="keymoot", instance="a"}
        values: 1 0x9 1x9
      - series: up{job="keymoot", instance="b"}
        values: 1x5 0x4 1x9
    promql_expr_test:
      - expr: &firing >
          group by (alertname) (ALERTS{alertstate="firing", alertname!~"Keymoot.*Missing"})
        eval_time: 1m
        exp_samples: []
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - {labels: '{alertname="KeymootServerDown"}', value: 1}
      - expr: *firing
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="KeymootClusterUnavailable"}', value: 1}
          - {labels: '{alertname="KeymootServerDown"}', value: 1}
      - {expr: *firing, eval_time: 12m, exp_samples: []}

  - name: all targets vanish, and return
    interval: 1m
    input_series:
      - series: up{job="keymoot", instance="a"}
        values: 1x9 stale _x9 1x9
    promql_expr_test:
      - expr: &firing_by_job >
          group by (alertname, job) (
            ALERTS{alertstate="firing", alertname!="KeymootFindingsMissing"})
        eval_time: 12m
        exp_samples: []
      - expr: *firing_by_job
        eval_time: 17m
        exp_samples:
          - {labels: '{alertname="KeymootTargetsMissing"}', value: 1}
      - {expr: *firing_by_job, eval_time: 22m, exp_samples: []}

  - name: of three clusters, one has the wrong job name, and the targets of another vanish
    interval: 1m
    input_series:
      - {series: 'up{job="keymoot-eu"}', values: 1x20}
      - {series: 'keymoot_healthy{job="keymoot-eu"}', values: 1x20}
      - {series: 'up{job="keymoot-us"}', values: 1x9 stale}
      - {series: 'keymoot_healthy{job="keymoot-us"}', values: 1x9 stale}
      - {series: 'up{job="kms"}', values: 1x20}
      - {series: 'keymoot_healthy{job="kms"}', values: 1x20}
    promql_expr_test:
      - expr: *firing_by_job
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="KeymootTargetsMissing", job="kms"}', value: 1}
      - expr: *firing_by_job
        eval_time: 17m
        exp_samples:
          - {labels: '{alertname="KeymootTargetsMissing", job="kms"}', value: 1}
          - {labels: '{alertname="KeymootTargetsMissing", job="keymoot-us"}', value: 1}

  - name: one server is unhealthy, then all
    interval: 1m
    input_series:
      - series: keymoot_healthy{job="keymoot", instance="a"}
        values: 1 0x9 1x9
      - series: keymoot_healthy{job="keymoot", instance="b"}
        values: 1x5 0x4 1x9
    promql_expr_test:
      - {expr: *firing, eval_time: 2m, exp_samples: []}
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - {labels: '{alertname="KeymootServerUnhealthy"}', value: 1}
      - expr: *firing
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="KeymootClusterUnavailable"}', value: 1}
          - {labels: '{alertname="KeymootServerUnhealthy"}', value: 1}
      - {expr: *firing, eval_time: 12m, exp_samples: []}

  - name: a server is upgraded after the rules
    interval: 1m
    input_series:
      - {series: 'up{job="keymoot", instance="a"}', values: 1x20}
      - {series: 'keymoot_healthy{job="keymoot", instance="a"}', values: 1x20}
      - {series: 'keymoot_finding{job="keymoot", instance="a", topic="ca"}', values: _x10 0x10}
    promql_expr_test:
      - expr: &all_firing group by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="KeymootFindingsMissing"}', value: 1}
      - {expr: *all_firing, eval_time: 12m, exp_samples: []}

  - name: a minority is cut off, then the quorum is lost
    interval: 1m
    input_series:
      - series: keymoot_raft_has_quorum{job="keymoot", instance="a"}
        values: 0x10 1x9
      - series: keymoot_raft_has_quorum{job="keymoot", instance="b"}
        values: 1x5 0x4 1x9
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="KeymootNoQuorum"}', value: 1}
      - {expr: *firing, eval_time: 12m, exp_samples: []}

  - name: one link between servers fails
    interval: 1m
    input_series:
      - series: keymoot_member_up{job="keymoot", instance="a", member="c"}
        values: 0x10 1x9
      - series: keymoot_member_up{job="keymoot", instance="b", member="c"}
        values: 1x20
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="KeymootMemberUnreachable"}', value: 1}
      - {expr: *firing, eval_time: 12m, exp_samples: []}

  - name: a member falls behind
    interval: 1m
    input_series:
      - series: keymoot_member_lag_entries{job="keymoot", instance="a", member="c"}
        values: 900x6 5000x9 0x9
      - series: keymoot_finding{job="keymoot", instance="a", topic="lag", member="c"}
        values: _x7 1x9 stale
    promql_expr_test:
      - {expr: *firing, eval_time: 6m, exp_samples: []}
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="KeymootMemberLagging"}', value: 1}
      - {expr: *firing, eval_time: 18m, exp_samples: []}

  - name: elections repeat
    interval: 1m
    input_series:
      - series: keymoot_raft_term{job="keymoot", instance="a"}
        values: 1+1x6 7x30
    promql_expr_test:
      - {expr: *firing, eval_time: 3m, exp_samples: []}
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="KeymootFrequentElections"}', value: 1}
      - {expr: *firing, eval_time: 30m, exp_samples: []}

  - name: a clock is 30 seconds ahead
    interval: 1m
    input_series:
      - series: keymoot_time_seconds{job="keymoot", instance="a"}
        values: 30+60x10 660+60x9
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="KeymootClockSkew"}', value: 1}
      - {expr: *firing, eval_time: 12m, exp_samples: []}

  - name: a server finds its clock 10 seconds from the cluster's
    interval: 1m
    input_series:
      - series: keymoot_finding{job="keymoot", instance="a", topic="clock", severity="warning"}
        values: 1x10 0x9
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="KeymootClockSkew"}', value: 1}
      - {expr: *firing, eval_time: 12m, exp_samples: []}

  - name: a server turns away a tenth of requests
    interval: 1m
    input_series:
      - series: keymoot_requests_total{job="keymoot", instance="a", outcome="success"}
        values: 0+90x40
      - series: keymoot_requests_total{job="keymoot", instance="a", outcome="retry"}
        values: 0+10x20 200x20
    promql_expr_test:
      - {expr: *firing, eval_time: 8m, exp_samples: []}
      - expr: *firing
        eval_time: 18m
        exp_samples:
          - {labels: '{alertname="KeymootRequestsRetried"}', value: 1}
      - {expr: *firing, eval_time: 30m, exp_samples: []}

  - name: key operations are slow
    interval: 1m
    input_series:
      - series: keymoot_request_duration_seconds_bucket{job="keymoot", operation="use", le="0.1"}
        values: 0x20 100+100x20
      - series: keymoot_request_duration_seconds_bucket{job="keymoot", operation="use", le="1"}
        values: 0+100x41
      - series: keymoot_request_duration_seconds_bucket{job="keymoot", operation="use", le="+Inf"}
        values: 0+100x41
    promql_expr_test:
      - {expr: *firing, eval_time: 8m, exp_samples: []}
      - expr: *firing
        eval_time: 18m
        exp_samples:
          - {labels: '{alertname="KeymootHighLatency"}', value: 1}
      - {expr: *firing, eval_time: 30m, exp_samples: []}

  - name: an HSM fails
    interval: 1m
    input_series:
      - series: keymoot_hsm_up{job="keymoot", instance="a"}
        values: 1 0x4 1x60
      - series: keymoot_hsm_restarts_total{job="keymoot", instance="a"}
        values: 0+1x5 5x60
    promql_expr_test:
      - {expr: *firing, eval_time: 1m, exp_samples: []}
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="KeymootHsmDown"}', value: 1}
          - {labels: '{alertname="KeymootHsmRestarting"}', value: 1}
      - {expr: *firing, eval_time: 50m, exp_samples: []}

  - name: the audit log runs out of space
    interval: 1m
    input_series:
      - series: keymoot_audit_warnings{job="keymoot", instance="a"}
        values: 1x15 0x90
      - series: keymoot_audit_early_drops_total{job="keymoot", instance="a"}
        values: 0x10 1x90
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="KeymootAuditWarning"}', value: 1}
      - expr: *firing
        eval_time: 14m
        exp_samples:
          - {labels: '{alertname="KeymootAuditRecordsDropped"}', value: 1}
          - {labels: '{alertname="KeymootAuditWarning"}', value: 1}
      - {expr: *firing, eval_time: 80m, exp_samples: []}

  - name: the data disk fills, and its finding becomes an error
    interval: 1m
    input_series:
      - series: keymoot_finding{job="keymoot", instance="a", topic="disk", severity="warning"}
        values: 0 1x3 0x20
      - series: keymoot_finding{job="keymoot", instance="a", topic="disk", severity="error"}
        values: 0x4 1x4 0x15
    promql_expr_test:
      - expr: *firing
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="KeymootDataDiskLow"}', value: 1}
      - {expr: *firing, eval_time: 12m, exp_samples: []}

  - name: a backup is old, then lacks keys, and another is taken
    interval: 1m
    input_series:
      - series: keymoot_finding{job="keymoot", instance="a", topic="backup-old"}
        values: 1x40 0x60
      - series: keymoot_finding{job="keymoot", instance="a", topic="backup-missed"}
        values: 0x40 1x40 0x20
    promql_expr_test:
      - {expr: *firing, eval_time: 50m, exp_samples: []}
      - expr: *firing
        eval_time: 70m
        exp_samples:
          - {labels: '{alertname="KeymootBackupOld"}', value: 1}
      - {expr: *firing, eval_time: 90m, exp_samples: []}

  - name: the CA is replaced late
    interval: 1m
    input_series:
      - series: keymoot_finding{job="keymoot", instance="a", topic="ca"}
        values: 0x5 1x4 0x9
      - series: keymoot_finding{job="keymoot", instance="a", topic="erasure", severity="notice"}
        values: 1x20
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="KeymootStatusWarning"}', value: 1}
      - {expr: *firing, eval_time: 12m, exp_samples: []}

  - name: a server is slow for a moment, and then for long
    interval: 1m
    input_series:
      - series: keymoot_finding{job="keymoot", instance="a", topic="slow"}
        values: 0 1 0x3 1x4 0x9
    promql_expr_test:
      - {expr: *firing, eval_time: 1m, exp_samples: []}
      - expr: *firing
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="KeymootServerSlow"}', value: 1}
      - {expr: *firing, eval_time: 12m, exp_samples: []}

  - name: one server gets a JWT with an unknown key
    interval: 1m
    input_series:
      - series: keymoot_finding{job="keymoot", instance="a", topic="issuer-key"}
        values: 0x5 1x4 0x9
      - series: keymoot_finding{job="keymoot", instance="b", topic="issuer-key"}
        values: 0x20
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="KeymootStatusWarning"}', value: 1}

  - name: the certificate of a key is imported, expires and is renewed
    interval: 1m
    input_series:
      - series: keymoot_key_certificate_expiry_timestamp_seconds{job="keymoot", instance="a"}
        values: 0x3 600x10 90000x9
    promql_expr_test:
      - {expr: *firing, eval_time: 2m, exp_samples: []}
      - {expr: *firing, eval_time: 9m, exp_samples: []}
      - expr: *firing
        eval_time: 13m
        exp_samples:
          - {labels: '{alertname="KeymootKeyCertificateExpired"}', value: 1}
      - {expr: *firing, eval_time: 18m, exp_samples: []}

  - name: a rotation is overdue
    interval: 1m
    input_series:
      - series: keymoot_rotations_overdue{job="keymoot", instance="a"}
        values: 1x150 0x30
    promql_expr_test:
      - {expr: *firing, eval_time: 110m, exp_samples: []}
      - expr: *firing
        eval_time: 140m
        exp_samples:
          - {labels: '{alertname="KeymootRotationOverdue"}', value: 1}
      - {expr: *firing, eval_time: 160m, exp_samples: []}

  - name: a rotation stays overdue during an election, and the new leader clears the alert
    interval: 1m
    input_series:
      - series: keymoot_rotations_overdue{job="keymoot", instance="a"}
        values: 1x129 stale
      - series: keymoot_rotations_overdue{job="keymoot", instance="b"}
        values: _x140 1x9 0x20
    promql_expr_test:
      - expr: *firing
        eval_time: 137m
        exp_samples:
          - {labels: '{alertname="KeymootRotationOverdue"}', value: 1}
      - expr: *firing
        eval_time: 145m
        exp_samples:
          - {labels: '{alertname="KeymootRotationOverdue"}', value: 1}
      - {expr: *firing, eval_time: 153m, exp_samples: []}

  - name: an algorithm retires, and its key stays noncompliant during an election
    interval: 1m
    input_series:
      - series: keymoot_keys_noncompliant{job="keymoot", reason="retiring"}
        values: 1x5 0x20
      - series: keymoot_keys_noncompliant{job="keymoot", reason="disallowed"}
        values: 0x5 1x2 stale _x5 0x9
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="KeymootKeysNoncompliant"}', value: 1}
      - {expr: *firing, eval_time: 18m, exp_samples: []}

  - name: an approval ends, which a server that is cut off does not learn
    interval: 1m
    input_series:
      - series: keymoot_approval_expiry_timestamp_seconds{job="keymoot", instance="a"}
        values: _x3 9000x5 stale
      - series: keymoot_approval_expiry_timestamp_seconds{job="keymoot", instance="b"}
        values: _x3 9000x20
      - series: keymoot_raft_has_quorum{job="keymoot", instance="a"}
        values: 1x20
      - series: keymoot_raft_has_quorum{job="keymoot", instance="b"}
        values: 1x5 0x15
    promql_expr_test:
      - {expr: *firing, eval_time: 2m, exp_samples: []}
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - {labels: '{alertname="KeymootApprovalPending"}', value: 1}
      - {expr: *firing, eval_time: 12m, exp_samples: []}

  - name: the policy drifts and is then reviewed, while one server keeps the old one
    interval: 1m
    input_series:
      - series: keymoot_policy_version{job="keymoot", instance="a", sha256="new"}
        values: _x5 2x40
      - series: keymoot_policy_version{job="keymoot", instance="b", sha256="old"}
        values: 1x45
      - series: keymoot_policy_version{job="keymoot-unreviewed", sha256="any"}
        values: 3x45
      - series: keymoot:policy_expected{job="keymoot", sha256="old"}
        values: 1x29 stale
      - series: keymoot:policy_expected{job="keymoot", sha256="new"}
        values: _x30 1x15
    promql_expr_test:
      - {expr: *firing, eval_time: 18m, exp_samples: []}
      - expr: *firing
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="KeymootPolicyDrift"}', value: 1}
      - {expr: *firing, eval_time: 35m, exp_samples: []}

  - name: a PIN is locked
    interval: 1m
    input_series:
      - series: keymoot_pin_lockouts{job="keymoot", instance="a"}
        values: 0x5 1x4 0x9
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="KeymootPinLockedOut"}', value: 1}
      - {expr: *firing, eval_time: 12m, exp_samples: []}

  - name: decryptions fail
    interval: 1m
    input_series:
      - series: keymoot_decryptions_total{job="keymoot", instance="a", outcome="error"}
        values: 0+1x10 50+50x5 300x30
      - series: keymoot_decryptions_total{job="keymoot", instance="a", outcome="success"}
        values: 0+500x50
    promql_expr_test:
      - {expr: *firing, eval_time: 9m, exp_samples: []}
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="KeymootDecryptionsFailing"}', value: 1}
      - {expr: *firing, eval_time: 30m, exp_samples: []}

  - name: requests are denied
    interval: 1m
    input_series:
      - series: keymoot_requests_total{job="keymoot", instance="a", outcome="denied"}
        values: 0+1x10 50+50x5 300x30
    promql_expr_test:
      - {expr: *firing, eval_time: 9m, exp_samples: []}
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="KeymootRequestsDenied"}', value: 1}
      - {expr: *firing, eval_time: 30m, exp_samples: []}

  - name: the policy raises an alert
    interval: 1m
    input_series:
      - series: keymoot_alerts_open{job="keymoot", instance="a"}
        values: 0x5 1x4 0x9
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="KeymootPolicyAlertOpen"}', value: 1}
      - {expr: *firing, eval_time: 12m, exp_samples: []}

  - name: a KMIP gateway is down, and then has every other problem
    interval: 1m
    input_series:
      - series: up{job="kmip", instance="a"}
        values: 1x2 0x3 1x40
      - series: keymoot_kmip_cluster_available{job="kmip", instance="a"}
        values: 1x9 0x15 1x20
      - series: keymoot_kmip_operations_total{job="kmip", client="ceph", result="ok"}
        values: 0+1x45
      - series: keymoot_kmip_operations_total{job="kmip", client="ceph", result="unavailable"}
        values: 0x9 0+1x15 15x20
      - series: keymoot_kmip_handshakes_failed_total{job="kmip", instance="a"}
        values: 0x9 0+1x15 15x20
      - series: keymoot_kmip_certificate_expiry_timestamp_seconds{job="kmip", instance="a"}
        values: 2592600x25 9000000x20
    promql_expr_test:
      - {expr: *firing, eval_time: 2m, exp_samples: []}
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="KeymootKmipGatewayUnavailable"}', value: 1}
      - expr: *firing
        eval_time: 24m
        exp_samples:
          - {labels: '{alertname="KeymootKmipGatewayUnavailable"}', value: 1}
          - {labels: '{alertname="KeymootKmipOperationsFailing"}', value: 1}
          - {labels: '{alertname="KeymootKmipHandshakesFailing"}', value: 1}
          - {labels: '{alertname="KeymootKmipCertificateExpiring"}', value: 1}
      - {expr: *firing, eval_time: 40m, exp_samples: []}
