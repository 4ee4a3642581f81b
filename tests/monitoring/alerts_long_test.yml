# Like alerts_test.yml, for cases that span a day. At that file's evaluation interval they would take minutes.

rule_files: [../../monitoring/alerts.yml]
evaluation_interval: 2m

tests:
  - name: comparison
    interval: 4m
    input_series:
      - {series: 'pd_replica_differs{cluster="bad",region="2",store="4"}', values: 1x370}
      - {series: 'basalt_compare_postponed_regions{cluster="bad"}', values: 3x370}
      - {series: 'basalt_compare_regions_total{cluster="bad"}', values: 9x370}
      - {series: 'basalt_compare_postponed_regions{cluster="good"}', values: 3x370}
      - {series: 'basalt_compare_regions_total{cluster="good"}', values: 0+1x370}
    promql_expr_test:
      - expr: count by (cluster, alertname) (ALERTS{alertstate="firing"})
        eval_time: 1470m
        exp_samples:
          - {labels: '{cluster="bad",alertname="BasaltComparisonStuck"}', value: 1}
          - {labels: '{cluster="bad",alertname="BasaltReplicaDiffers"}', value: 1}

  - name: health
    interval: 4m
    input_series:
      - {series: 'pd_health_findings{cluster="bad",kind="safe-point-stuck",level="problem"}', values: 1x100}
      - {series: 'pd_health_findings{cluster="bad",kind="leaders-evicted",level="warning"}', values: 1x100}
      - {series: 'pd_health_findings{cluster="good",kind="leaders-evicted",level="warning"}', values: _x50 1x50}
    promql_expr_test:
      - expr: count by (cluster, alertname, kind) (ALERTS{alertstate="firing"})
        eval_time: 380m
        exp_samples:
          - {labels: '{cluster="bad",alertname="BasaltUnhealthy",kind="safe-point-stuck"}', value: 1}
          - {labels: '{cluster="bad",alertname="BasaltNeedsAttention",kind="leaders-evicted"}', value: 1}
