# Run with `promtool test rules alerts.test.yml`. Node "bad" has every fault; "good" stays just within each limit.

rule_files: [alerts.yml]
tests:
  - interval: 30s
    input_series:
      - {series: 'casty_raft_has_leader{instance="bad"}', values: 0x40}
      - {series: 'casty_raft_has_leader{instance="good"}', values: 1x19 0 1x20} # one election
      - {series: 'up{job="casty",instance="bad"}', values: 0x40}
      - {series: 'up{job="casty",instance="good"}', values: 1x17 0x2 1x20} # one restart
      - {series: 'up{job="other",instance="good"}', values: 0x40}
      - {series: 'casty_store_unreadable{instance="bad"}', values: 7x40}
      - {series: 'casty_store_unreadable{instance="good"}', values: 0x40}
      - {series: 'casty_node_apply_blocked{instance="bad"}', values: 1x40}
      - {series: 'casty_node_apply_blocked{instance="good"}', values: 0x40}
      - {series: 'casty_raft_leader_changes_total{instance="bad"}', values: 0+1x40}
      - {series: 'casty_raft_leader_changes_total{instance="good"}', values: 1x10 2 3 4x28} # one upgrade
      - {series: 'casty_raft_peer_lag_entries{instance="bad",peer="n2"}', values: 1001x40}
      - {series: 'casty_raft_peer_lag_entries{instance="good",peer="n2"}', values: 1000x40}
      - {series: 'casty_raft_commit_index{instance="bad"}', values: 1001+9x40}
      - {series: 'casty_raft_commit_index{instance="good"}', values: 1000+9x40}
      - {series: 'casty_raft_applied_index{instance="bad"}', values: 0+9x40}
      - {series: 'casty_raft_applied_index{instance="good"}', values: 0+9x40}
      - {series: 'casty_fsync_duration_seconds_bucket{instance="bad",le="0.5"}', values: 0+98x40}
      - {series: 'casty_fsync_duration_seconds_bucket{instance="bad",le="1.0"}', values: 0+100x40}
      - {series: 'casty_fsync_duration_seconds_bucket{instance="bad",le="+Inf"}', values: 0+100x40}
      - {series: 'casty_fsync_duration_seconds_bucket{instance="good",le="0.5"}', values: 0+199x40}
      - {series: 'casty_fsync_duration_seconds_bucket{instance="good",le="1.0"}', values: 0+200x40}
      - {series: 'casty_fsync_duration_seconds_bucket{instance="good",le="+Inf"}', values: 0+200x40}
      - {series: 'casty_fsync_pending_seconds{instance="hung"}', values: 0+30x40}
      - {series: 'casty_fsync_pending_seconds{instance="good"}', values: 1x40}
      - {series: 'casty_disk_low{instance="bad"}', values: 1x40}
      - {series: 'casty_disk_low{instance="good"}', values: 0x40}
      - {series: 'casty_disk_free_bytes{instance="bad"}', values: 99x40}
      - {series: 'casty_disk_free_bytes{instance="good"}', values: 100x40}
      - {series: 'casty_disk_reserve_bytes{instance="bad"}', values: 100x40}
      - {series: 'casty_disk_reserve_bytes{instance="good"}', values: 100x40}
      - {series: 'casty_store_pinned_bytes{instance="bad"}', values: 81x40}
      - {series: 'casty_store_pinned_bytes{instance="good"}', values: 79x40}
      - {series: 'casty_store_limit_bytes{instance="bad"}', values: 100x40}
      - {series: 'casty_store_limit_bytes{instance="good"}', values: 100x40}
      - {series: 'casty_store_wait_seconds_total{instance="bad"}', values: 0+10x40}
      - {series: 'casty_store_wait_seconds_total{instance="good"}', values: 0+1x40}
      - {series: 'casty_snapshot_failures_total{instance="bad"}', values: 0 1x39}
      - {series: 'casty_snapshot_failures_total{instance="good"}', values: 1x40} # long ago
      - {series: 'casty_clock_skew_seconds{instance="bad"}', values: -3x40}
      - {series: 'casty_clock_skew_seconds{instance="good"}', values: 2x40}
      - {series: 'casty_certificate_warning_timestamp_seconds{instance="bad"}', values: 0x40}
      - {series: 'casty_certificate_warning_timestamp_seconds{instance="good"}', values: 1200x40}
      - {series: 'casty_timer_overdue_seconds{instance="bad"}', values: 0+30x40}
      - {series: 'casty_timer_overdue_seconds{instance="good"}', values: 60x15 3600x4 0x20} # after an outage
      - {series: 'casty_outbox_age_seconds{instance="bad"}', values: 0+30x40}
      - {series: 'casty_outbox_age_seconds{instance="good"}', values: 60x40}
      - {series: 'casty_paused{instance="bad"}', values: 1x40}
      - {series: 'casty_paused{instance="good"}', values: 0x40}
      - {series: 'casty_outbox_dead_letters{instance="bad"}', values: 1x40}
      - {series: 'casty_outbox_dead_letters{instance="good"}', values: 0x40}
      - {series: 'casty_job_unattended_seconds{instance="bad",job_class="shop:Ship"}', values: 0+30x40}
      - {series: 'casty_job_unattended_seconds{instance="good",job_class="shop:Ship"}', values: 60x40}
      - {series: 'casty_jobs{instance="good",job_class="shop:Ship",state="waiting"}', values: 1000000x40}
      - {series: 'casty_job_age_seconds{instance="good",job_class="shop:Ship"}', values: 86400+30x40} # a backlog
      - {series: 'casty_job_failing_seconds{instance="bad",job_class="shop:Ship"}', values: 901x40}
      - {series: 'casty_job_failing_seconds{instance="good",job_class="shop:Ship"}', values: 900x40}
      - {series: 'casty_refusals_total{instance="bad",reason="shed"}', values: 0+10x40}
      - {series: 'casty_refusals_total{instance="good",reason="shed"}', values: 0x17 500x22} # one burst
      - {series: 'casty_refusals_total{instance="bad",reason="role"}', values: 0x9 1x30} # a single refusal
      - {series: 'casty_refusals_total{instance="good",reason="role"}', values: 3x40} # long ago
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="CastyNoLeader",instance="bad"}', value: 1}
          - {labels: '{alertname="CastyNodeDown",instance="bad"}', value: 1}
          - {labels: '{alertname="CastyApplyBlocked",instance="bad"}', value: 1}
          - {labels: '{alertname="CastyStoreUnreadable",instance="bad"}', value: 1}
          - {labels: '{alertname="CastyLeaderChanges",instance="bad"}', value: 1}
          - {labels: '{alertname="CastyFollowerLags",instance="bad"}', value: 1}
          - {labels: '{alertname="CastyApplyLags",instance="bad"}', value: 1}
          - {labels: '{alertname="CastySlowFsync",instance="bad"}', value: 1}
          - {labels: '{alertname="CastySlowFsync",instance="hung"}', value: 1}
          - {labels: '{alertname="CastyDiskLow",instance="bad"}', value: 1}
          - {labels: '{alertname="CastyDiskFull",instance="bad"}', value: 1}
          - {labels: '{alertname="CastyStoreNearLimit",instance="bad"}', value: 1}
          - {labels: '{alertname="CastyStoreDelaysWrites",instance="bad"}', value: 1}
          - {labels: '{alertname="CastySnapshotsFail",instance="bad"}', value: 1}
          - {labels: '{alertname="CastyClockSkew",instance="bad"}', value: 1}
          - {labels: '{alertname="CastyCertificateExpires",instance="bad"}', value: 1}
          - {labels: '{alertname="CastyOutboxStuck",instance="bad"}', value: 1}
          - {labels: '{alertname="CastyTimerOverdue",instance="bad"}', value: 1}
          - {labels: '{alertname="CastyDeadLetters",instance="bad"}', value: 1}
          - {labels: '{alertname="CastyJobsUnattended",instance="bad"}', value: 1}
          - {labels: '{alertname="CastyOverloaded",instance="bad"}', value: 1}
          - {labels: '{alertname="CastyJobKeepsFailing",instance="bad"}', value: 1}
          - {labels: '{alertname="CastyRoleRefusals",instance="bad"}', value: 1}
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing",alertname="CastyPaused"})
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="CastyPaused",instance="bad"}', value: 1}
