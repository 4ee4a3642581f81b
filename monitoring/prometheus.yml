# An example Prometheus configuration for Basalt with mutual TLS; see docs/monitoring.md.
# Paths are relative to this file. Without TLS, remove `scheme` and `tls_config`.
# The alert rules and the dashboard rely on the two job names, and on a `cluster` label on every target.

global:
  # With these intervals, a lost quorum fires an alert within 30 s.
  scrape_interval: 5s
  scrape_timeout: 4s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

# alerting:
#   alertmanagers:
#     - static_configs:
#         - targets: ["alertmanager.example.com:9093"]

scrape_configs:
  - job_name: basalt-pd
    scheme: https
    tls_config: &tls
      ca_file: tls/ca.pem
      cert_file: tls/prometheus.pem
      key_file: tls/prometheus-key.pem
    file_sd_configs:
      - files: [targets/pd.yml]

  - job_name: basalt-node
    scheme: https
    tls_config: *tls
    file_sd_configs:
      - files: [targets/nodes.yml]
