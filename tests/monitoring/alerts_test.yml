# Unit tests for `promtool test rules`. The cluster `bad` must fire each alert, and the cluster `good` none.

rule_files: [../../monitoring/alerts.yml]
evaluation_interval: 5s

tests:
  - name: two of three nodes die after 10 s, and the PD leader changes after 60 s
    interval: 5s
    input_series:
      - {series: 'up{cluster="bad",job="basalt-node",instance="a"}', values: 1x1 0x200}
      - {series: 'up{cluster="bad",job="basalt-node",instance="b"}', values: 1x1 0x200}
      - {series: 'up{cluster="bad",job="basalt-node",instance="c"}', values: 1x200}
      - {series: 'pd_regions_unavailable{cluster="bad",instance="p"}', values: 0x5 4x5 stale}
      - {series: 'pd_regions_unavailable{cluster="bad",instance="q"}', values: _x12 4x200}
      - {series: 'pd_regions_leaderless{cluster="bad",instance="p"}', values: 0x5 3x5 stale}
      - {series: 'pd_regions_leaderless{cluster="bad",instance="q"}', values: _x12 4x200}
      - {series: 'pd_regions_under_replicated{cluster="bad"}', values: 0x5 4x200}
      - {series: 'pd_store_silence_seconds{cluster="bad",store="1",address="a"}', values: 0x1 0+5x200}
      - {series: 'pd_store_status{cluster="bad",store="1",address="a",status="Down"}', values: _x150 1x50}
      # A restart of 10 s.
      - {series: 'up{cluster="good",job="basalt-node",instance="d"}', values: 1x3 0x1 1x200}
      - {series: 'pd_regions_unavailable{cluster="good"}', values: 0x200}
      - {series: 'pd_regions_leaderless{cluster="good"}', values: 0x3 9x3 0x200}
      - {series: 'pd_regions_under_replicated{cluster="good"}', values: 0x3 9x60 0x200}
      - {series: 'pd_store_silence_seconds{cluster="good",store="1",address="d"}', values: 4+5x3 5x200}
      - {series: 'pd_store_status{cluster="good",store="1",address="d",status="Up"}', values: 1x200}
    alert_rule_test:
      - eval_time: 30s
        alertname: BasaltRegionsUnavailable
        exp_alerts:
          - exp_labels: {cluster: bad, severity: critical}
            exp_annotations: {summary: 4 regions of bad have lost their quorum}
      - eval_time: 90s
        alertname: BasaltStoreDisconnected
        exp_alerts:
          - exp_labels: {cluster: bad, store: "1", address: a, severity: warning}
            exp_annotations: {summary: Store 1 at a has sent no heartbeat for 1m 20s}
    promql_expr_test:
      - expr: &firing count by (cluster, alertname) (ALERTS{alertstate="firing"})
        eval_time: 20s
        exp_samples: []
      - expr: *firing
        eval_time: 30s
        exp_samples:
          - {labels: '{cluster="bad",alertname="BasaltNodeUnreachable"}', value: 2}
          - {labels: '{cluster="bad",alertname="BasaltRegionsUnavailable"}', value: 1}
          - {labels: '{cluster="bad",alertname="BasaltStoreDisconnected"}', value: 1}
      - expr: *firing
        eval_time: 150s
        exp_samples:
          - {labels: '{cluster="bad",alertname="BasaltNodeUnreachable"}', value: 2}
          - {labels: '{cluster="bad",alertname="BasaltRegionsLeaderless"}', value: 1}
          - {labels: '{cluster="bad",alertname="BasaltRegionsUnavailable"}', value: 1}
          - {labels: '{cluster="bad",alertname="BasaltStoreDisconnected"}', value: 1}
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{cluster="bad",alertname="BasaltNodeUnreachable"}', value: 2}
          - {labels: '{cluster="bad",alertname="BasaltRegionsLeaderless"}', value: 1}
          - {labels: '{cluster="bad",alertname="BasaltRegionsUnavailable"}', value: 1}
          - {labels: '{cluster="bad",alertname="BasaltRegionsUnderReplicated"}', value: 1}
          - {labels: '{cluster="bad",alertname="BasaltStoreDisconnected"}', value: 1}
          - {labels: '{cluster="bad",alertname="BasaltStoreDown"}', value: 1}

  - name: PD loses its quorum, and then its last member
    interval: 5s
    input_series:
      - {series: 'up{cluster="bad",job="basalt-pd",instance="p"}', values: 0x30}
      - {series: 'up{cluster="bad",job="basalt-pd",instance="q"}', values: 1x10 0x20}
      - {series: 'pd_raft_is_leader{cluster="bad",instance="q"}', values: 0x10 stale}
      # An election.
      - {series: 'up{cluster="good",job="basalt-pd",instance="r"}', values: 1x30}
      - {series: 'pd_raft_is_leader{cluster="good",instance="r"}', values: 1x4 0x1 1x30}
    promql_expr_test:
      - expr: *firing
        eval_time: 30s
        exp_samples:
          - {labels: '{cluster="bad",alertname="BasaltPdLeaderMissing"}', value: 1}
          - {labels: '{cluster="bad",alertname="BasaltPdMemberUnreachable"}', value: 1}
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{cluster="bad",alertname="BasaltPdLeaderMissing"}', value: 1}
          - {labels: '{cluster="bad",alertname="BasaltPdMemberUnreachable"}', value: 2}

  - name: storage
    interval: 1m
    input_series:
      - {series: 'basalt_disk_full_level{cluster="bad"}', values: 1x15}
      - {series: 'basalt_disk_available_bytes{cluster="bad"}', values: 19x15}
      - {series: 'basalt_disk_capacity_bytes{cluster="bad"}', values: 100x15}
      - {series: 'basalt_shard_log_stalls_total{cluster="bad",instance="a"}', values: 0x13 1x1}
      - {series: 'pd_journal_stalls_total{cluster="bad",instance="p"}', values: 0x13 1x1}
      - {series: 'basalt_shard_log_sync_duration_seconds_bucket{cluster="bad",le="0.05"}', values: 0+980x15}
      - {series: 'basalt_shard_log_sync_duration_seconds_bucket{cluster="bad",le="0.2"}', values: 0+1000x15}
      - {series: 'basalt_shard_log_sync_duration_seconds_bucket{cluster="bad",le="+Inf"}', values: 0+1000x15}
      - {series: 'basalt_shard_write_pressure_permille{cluster="bad"}', values: 200x15}
      - {series: 'basalt_shard_background_errors_total{cluster="bad"}', values: 0x13 1x1}
      - {series: 'basalt_shard_corrupt_ranges{cluster="bad"}', values: 1x15}
      - {series: 'basalt_shard_divergence_total{cluster="bad"}', values: 1x15}
      - {series: 'basalt_disk_full_level{cluster="good"}', values: 0x15}
      - {series: 'basalt_disk_available_bytes{cluster="good"}', values: 21x15}
      - {series: 'basalt_disk_capacity_bytes{cluster="good"}', values: 100x15}
      - {series: 'basalt_shard_log_stalls_total{cluster="good"}', values: 0 1x14}
      - {series: 'basalt_shard_log_sync_duration_seconds_bucket{cluster="good",le="0.05"}', values: 0+995x15}
      - {series: 'basalt_shard_log_sync_duration_seconds_bucket{cluster="good",le="0.2"}', values: 0+1000x15}
      - {series: 'basalt_shard_log_sync_duration_seconds_bucket{cluster="good",le="+Inf"}', values: 0+1000x15}
      - {series: 'basalt_shard_write_pressure_permille{cluster="good"}', values: 0x12 200x2}
      - {series: 'basalt_shard_background_errors_total{cluster="good"}', values: 0 1x14}
      - {series: 'basalt_shard_corrupt_ranges{cluster="good"}', values: 0x12 1x2}
      - {series: 'basalt_shard_divergence_total{cluster="good"}', values: 0x15}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{cluster="bad",alertname="BasaltCompactionsBehind"}', value: 1}
          - {labels: '{cluster="bad",alertname="BasaltCorruptSst"}', value: 1}
          - {labels: '{cluster="bad",alertname="BasaltDiskFull"}', value: 1}
          - {labels: '{cluster="bad",alertname="BasaltDiskLow"}', value: 1}
          - {labels: '{cluster="bad",alertname="BasaltDiskStalled"}', value: 2}
          - {labels: '{cluster="bad",alertname="BasaltEngineErrors"}', value: 1}
          - {labels: '{cluster="bad",alertname="BasaltLogSyncSlow"}', value: 1}
          - {labels: '{cluster="bad",alertname="BasaltReplicaDiverged"}', value: 1}

  - name: load
    interval: 15s
    input_series:
      - {series: 'basalt_admission_shed_total{cluster="bad"}', values: 0+100x60}
      - {series: 'basalt_core_busy_nanoseconds_total{cluster="bad",core="0",class="raft"}', values: 0+7e9x60}
      - {series: 'basalt_core_busy_nanoseconds_total{cluster="bad",core="0",class="scan"}', values: 0+7e9x60}
      - {series: 'tikv_grpc_msg_duration_seconds_bucket{cluster="bad",type="kv_commit",le="0.2"}', values: 0+98x60}
      - {series: 'tikv_grpc_msg_duration_seconds_bucket{cluster="bad",type="kv_commit",le="1"}', values: 0+100x60}
      - {series: 'tikv_grpc_msg_duration_seconds_bucket{cluster="bad",type="kv_commit",le="+Inf"}', values: 0+100x60}
      - {series: 'basalt_memory_resident_bytes{cluster="bad"}', values: 125x60}
      - {series: 'basalt_memory_budget_bytes{cluster="bad"}', values: 100x60}
      # One burst of rejections, two half-busy cores, and slow scans.
      - {series: 'basalt_admission_shed_total{cluster="good"}', values: 0x57 900x2}
      - {series: 'basalt_core_busy_nanoseconds_total{cluster="good",core="0",class="raft"}', values: 0+7e9x60}
      - {series: 'basalt_core_busy_nanoseconds_total{cluster="good",core="1",class="raft"}', values: 0+7e9x60}
      - {series: 'tikv_grpc_msg_duration_seconds_bucket{cluster="good",type="kv_scan",le="1"}', values: 0x60}
      - {series: 'tikv_grpc_msg_duration_seconds_bucket{cluster="good",type="kv_scan",le="+Inf"}', values: 0+100x60}
      - {series: 'basalt_memory_resident_bytes{cluster="good"}', values: 105x60}
      - {series: 'basalt_memory_budget_bytes{cluster="good"}', values: 100x60}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{cluster="bad",alertname="BasaltCoreSaturated"}', value: 1}
          - {labels: '{cluster="bad",alertname="BasaltLoadShedding"}', value: 1}
          - {labels: '{cluster="bad",alertname="BasaltMemoryHigh"}', value: 1}
          - {labels: '{cluster="bad",alertname="BasaltRequestsSlow"}', value: 1}

  - name: processes
    interval: 1m
    input_series:
      - {series: 'basalt_core_tasks_spawned_total{cluster="bad",instance="a"}', values: 9 1 9 1 9 1}
      - {series: 'pd_core_tasks_spawned_total{cluster="bad",instance="p"}', values: 9 1 9 1 9 1}
      - {series: 'basalt_net_tls_reloads_refused_total{cluster="bad",instance="a"}', values: 0 1x4}
      - {series: 'pd_net_tls_reloads_refused_total{cluster="bad",instance="p"}', values: 0 1x4}
      - {series: 'pd_clock_steps_backward_total{cluster="bad"}', values: 0x5}
      - {series: 'pd_clock_steps_forward_total{cluster="bad"}', values: 0 1x4}
      - {series: 'basalt_core_tasks_spawned_total{cluster="good"}', values: 9 1+9x4}
      - {series: 'basalt_net_tls_reloads_refused_total{cluster="good"}', values: 0x5}
      - {series: 'pd_clock_steps_backward_total{cluster="good"}', values: 0x5}
      - {series: 'pd_clock_steps_forward_total{cluster="good"}', values: 0x5}
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{cluster="bad",alertname="BasaltCertificateReloadFailed"}', value: 2}
          - {labels: '{cluster="bad",alertname="BasaltClockStepped"}', value: 1}
          - {labels: '{cluster="bad",alertname="BasaltRestarting"}', value: 2}

  - name: certificates
    interval: 1m
    input_series:
      # The test's time starts at 0. These expire after 13 days, 1 day and 15 days.
      - {series: 'basalt_net_tls_expiry_timestamp_seconds{cluster="bad",instance="a",file="ca"}', values: 1123200x5}
      - {series: 'pd_net_tls_expiry_timestamp_seconds{cluster="bad",instance="p",file="cert"}', values: 86400x5}
      - {series: 'pd_net_tls_expiry_timestamp_seconds{cluster="good",instance="p",file="ca"}', values: 1296000x5}
      # A renewal.
      - {series: 'basalt_net_tls_expiry_timestamp_seconds{cluster="good",file="cert"}', values: 86400x3 31536000x1}
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{cluster="bad",alertname="BasaltCertificateAlmostExpired"}', value: 1}
          - {labels: '{cluster="bad",alertname="BasaltCertificateExpiring"}', value: 2}

  - name: change feeds
    interval: 1m
    input_series:
      - {series: 'basalt_cdc_lag_seconds{cluster="bad"}', values: 0+60x10}
      - {series: 'basalt_cdc_congested_total{cluster="bad"}', values: 0+1x10}
      - {series: 'basalt_cdc_failures_total{cluster="bad"}', values: 0x10}
      # A new subscriber catches up.
      - {series: 'basalt_cdc_lag_seconds{cluster="good"}', values: 0x8 9000 9000}
      - {series: 'basalt_cdc_congested_total{cluster="good"}', values: 0x9 1}
      - {series: 'basalt_cdc_failures_total{cluster="good"}', values: 0x10}
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{cluster="bad",alertname="BasaltChangeFeedFailing"}', value: 1}
          - {labels: '{cluster="bad",alertname="BasaltChangeFeedLagging"}', value: 1}

  - name: a mirror stands still, and the PD leader changes after 90 s
    interval: 30s
    input_series:
      - {series: 'pd_mirror_lag_milliseconds{cluster="bad",instance="p"}', values: 300+30000x3 stale}
      - {series: 'pd_mirror_info{cluster="bad",instance="p",role="standby"}', values: 1x3 stale}
      - {series: 'pd_mirror_lag_milliseconds{cluster="bad",instance="q"}', values: _x4 120300+30000x2}
      - {series: 'pd_mirror_info{cluster="bad",instance="q",role="standby"}', values: _x4 1x2}
      # A restart of `basalt mirror run`, and a trial.
      - {series: 'pd_mirror_lag_milliseconds{cluster="good"}', values: 300x2 30000 60000 90000 300}
      - {series: 'pd_mirror_info{cluster="good",role="primary"}', values: 1x6}
      - {series: 'pd_mirror_lag_milliseconds{cluster="trial"}', values: 300+30000x6}
      - {series: 'pd_mirror_info{cluster="trial",role="trial"}', values: 1x6}
    promql_expr_test:
      - expr: *firing
        eval_time: 170s
        exp_samples:
          - {labels: '{cluster="bad",alertname="BasaltMirrorLagging"}', value: 1}

  - name: log backup
    interval: 1m
    input_series:
      - {series: 'basalt_log_backup_lag_seconds{cluster="bad"}', values: 0+60x370}
      - {series: 'basalt_log_backup_lag_limit_seconds{cluster="bad"}', values: 90x370}
      - {series: 'basalt_log_backup_failing{cluster="bad"}', values: 1x370}
      - {series: 'basalt_gc_stopped{cluster="bad"}', values: 1x370}
      - {series: 'basalt_log_backup_uncovered_gap{cluster="bad"}', values: 1x370}
      # A long flush interval, a short outage and a restore.
      - {series: 'basalt_log_backup_uncovered_gap{cluster="good"}', values: 0x360 1x9}
      - {series: 'basalt_log_backup_lag_seconds{cluster="good"}', values: 170x370}
      - {series: 'basalt_log_backup_lag_limit_seconds{cluster="good"}', values: 600x370}
      - {series: 'basalt_log_backup_failing{cluster="good"}', values: 0x368 1 1}
      - {series: 'basalt_gc_stopped{cluster="good"}', values: 0x300 1x69}
    promql_expr_test:
      - expr: *firing
        eval_time: 370m
        exp_samples:
          - {labels: '{cluster="bad",alertname="BasaltGcStopped"}', value: 1}
          - {labels: '{cluster="bad",alertname="BasaltLogBackupFailing"}', value: 1}
          - {labels: '{cluster="bad",alertname="BasaltLogBackupGap"}', value: 1}
          - {labels: '{cluster="bad",alertname="BasaltLogBackupLagging"}', value: 1}
