# Prometheus alert rules for Basalt. docs/monitoring.md gives the meaning and the remedy of each alert.
# Rules on the PD leader's metrics drop the label `instance`, so that an alert outlasts a change of leader.

groups:
  - name: basalt-availability
    interval: 2s
    rules:
      - alert: BasaltRegionsUnavailable
        expr: max by (cluster) (pd_regions_unavailable) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} regions of {{ $labels.cluster }} have lost their quorum"

      - alert: BasaltRegionsLeaderless
        expr: max by (cluster) (pd_regions_leaderless) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} regions of {{ $labels.cluster }} have no leader"

      - alert: BasaltRegionsUnderReplicated
        expr: max by (cluster) (pd_regions_under_replicated) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} regions of {{ $labels.cluster }} lack replicas"

      - alert: BasaltPdLeaderMissing
        expr: max by (cluster) (up{job="basalt-pd"}) unless on (cluster) pd_raft_is_leader == 1
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "No PD member of {{ $labels.cluster }} is the leader"

      - alert: BasaltPdMemberUnreachable
        expr: up{job="basalt-pd"} == 0
        for: 15s
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape the PD member {{ $labels.instance }}"

      - alert: BasaltNodeUnreachable
        expr: up{job="basalt-node"} == 0
        for: 15s
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape the node {{ $labels.instance }}"

      - alert: BasaltStoreDisconnected
        expr: max by (cluster, store, address) (pd_store_silence_seconds) >= 20
        labels: {severity: warning}
        annotations:
          summary: "Store {{ $labels.store }} at {{ $labels.address }} has sent no heartbeat for {{ $value | humanizeDuration }}"

      - alert: BasaltStoreDown
        expr: max by (cluster, store, address) (pd_store_status{status="Down"})
        labels: {severity: critical}
        annotations:
          summary: "Store {{ $labels.store }} at {{ $labels.address }} is down, and PD is replacing its replicas"

  # These cover every check of `basalt ctl health`. The other groups fire sooner for the most urgent ones.
  - name: basalt-health
    rules:
      - alert: BasaltUnhealthy
        expr: max by (cluster, kind) (pd_health_findings{level="problem"}) > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.cluster }} has the problem {{ $labels.kind }}; run basalt ctl health"

      - alert: BasaltNeedsAttention
        expr: max by (cluster, kind) (pd_health_findings{level="warning"}) > 0
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }} has the warning {{ $labels.kind }}; run basalt ctl health"

  - name: basalt-storage
    rules:
      - alert: BasaltDiskFull
        expr: basalt_disk_full_level > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} rejects writes because its disk is full"

      - alert: BasaltDiskLow
        expr: basalt_disk_available_bytes / basalt_disk_capacity_bytes < 0.2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the disk of {{ $labels.instance }} is free"

      - alert: BasaltDiskStalled
        expr: |
          sum by (cluster, instance) (increase(basalt_shard_log_stalls_total[5m])) > 0
          or sum by (cluster, instance) (increase(pd_journal_stalls_total[5m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "A log write has stalled on {{ $labels.instance }}"

      - alert: BasaltLogSyncSlow
        expr: |
          histogram_quantile(0.99,
            sum by (cluster, instance, le) (rate(basalt_shard_log_sync_duration_seconds_bucket[5m]))) > 0.05
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "1% of the Raft log writes of {{ $labels.instance }} take over {{ $value | humanizeDuration }}"

      - alert: BasaltCompactionsBehind
        expr: max by (cluster, instance) (basalt_shard_write_pressure_permille) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} throttles writes because of compaction debt"

      - alert: BasaltEngineErrors
        expr: sum by (cluster, instance) (increase(basalt_shard_background_errors_total[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "A flush or a compaction has failed on {{ $labels.instance }}"

      - alert: BasaltCorruptSst
        expr: sum by (cluster, instance) (basalt_shard_corrupt_ranges) > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} corrupt SSTs that are not repaired"

      - alert: BasaltReplicaDiverged
        expr: sum by (cluster, instance) (basalt_shard_divergence_total) > 0
        labels: {severity: critical}
        annotations:
          summary: "A replica on {{ $labels.instance }} differs from the majority"

      - alert: BasaltReplicaDiffers
        expr: max by (cluster, region, store) (pd_replica_differs)
        labels: {severity: critical}
        annotations:
          summary: "The data of region {{ $labels.region }} on store {{ $labels.store }} differs from other replicas"

      - alert: BasaltComparisonStuck
        expr: |
          sum by (cluster, instance) (basalt_compare_postponed_regions) > 0
          and sum by (cluster, instance) (increase(basalt_compare_regions_total[1h])) == 0
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has been unable to compare the replicas of {{ $value }} regions for a day"

  - name: basalt-load
    rules:
      - alert: BasaltLoadShedding
        expr: sum by (cluster, instance) (rate(basalt_admission_shed_total[1m])) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is overloaded and rejects {{ $value | humanize }} requests per second"

      - alert: BasaltCoreSaturated
        expr: sum by (cluster, instance, core) (rate(basalt_core_busy_nanoseconds_total[5m])) / 1e9 > 0.9
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Core {{ $labels.core }} of {{ $labels.instance }} is {{ $value | humanizePercentage }} busy"

      - alert: BasaltRequestsSlow
        expr: |
          histogram_quantile(0.99, sum by (cluster, instance, type, le) (
            rate(tikv_grpc_msg_duration_seconds_bucket{type=~"kv_get|kv_prewrite|kv_commit|raw_get|raw_put"}[5m]))) > 0.2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "1% of the {{ $labels.type }} requests of {{ $labels.instance }} take over {{ $value | humanizeDuration }}"

      - alert: BasaltMemoryHigh
        expr: basalt_memory_resident_bytes / basalt_memory_budget_bytes > 1.2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its memory budget"

  - name: basalt-processes
    rules:
      - alert: BasaltRestarting
        expr: |
          max by (cluster, instance) (resets(basalt_core_tasks_spawned_total[30m])) >= 3
          or max by (cluster, instance) (resets(pd_core_tasks_spawned_total[30m])) >= 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has restarted {{ $value }} times in 30 minutes"

      - alert: BasaltCertificateReloadFailed
        expr: |
          sum by (cluster, instance) (increase(basalt_net_tls_reloads_refused_total[1h])) > 0
          or sum by (cluster, instance) (increase(pd_net_tls_reloads_refused_total[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has found invalid certificate files"

      - alert: BasaltCertificateExpiring
        expr: |
          min by (cluster, instance, file) (
            basalt_net_tls_expiry_timestamp_seconds or pd_net_tls_expiry_timestamp_seconds
          ) - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.file }} file of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"

      - alert: BasaltCertificateAlmostExpired
        expr: |
          min by (cluster, instance, file) (
            basalt_net_tls_expiry_timestamp_seconds or pd_net_tls_expiry_timestamp_seconds
          ) - time() < 2 * 86400
        labels: {severity: critical}
        annotations:
          summary: "The {{ $labels.file }} file of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"

      - alert: BasaltClockStepped
        expr: increase(pd_clock_steps_backward_total[10m]) + increase(pd_clock_steps_forward_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "The wall clock of the PD leader {{ $labels.instance }} has stepped"

  - name: basalt-changes
    rules:
      - alert: BasaltChangeFeedLagging
        expr: max by (cluster, instance) (basalt_cdc_lag_seconds) > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A change feed on {{ $labels.instance }} is {{ $value }} s behind"

      - alert: BasaltChangeFeedFailing
        expr: |
          sum by (cluster, instance) (
            increase(basalt_cdc_congested_total[2m]) + increase(basalt_cdc_failures_total[2m])
          ) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Subscriptions to changes on {{ $labels.instance }} keep failing"

      - alert: BasaltLogBackupLagging
        expr: max by (cluster) (basalt_log_backup_lag_seconds > basalt_log_backup_lag_limit_seconds)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The log backup cannot restore the last {{ $value }} s"

      - alert: BasaltLogBackupFailing
        expr: max by (cluster, instance) (basalt_log_backup_failing) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The log backup keeps failing on {{ $labels.instance }}"

      - alert: BasaltLogBackupGap
        expr: max by (cluster) (basalt_log_backup_uncovered_gap) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The log backup has a gap that no full backup has followed"

      # A cluster in a trial is behind on purpose.
      - alert: BasaltMirrorLagging
        expr: max by (cluster) (pd_mirror_lag_milliseconds) / 1000 > 60 and on (cluster) pd_mirror_info{role!="trial"}
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The mirror of {{ $labels.cluster }} is {{ $value | humanizeDuration }} behind; run basalt mirror status"

      - alert: BasaltGcStopped
        expr: max by (cluster, instance) (basalt_gc_stopped) > 0
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: "GC is stopped on {{ $labels.instance }}"
