# Scrapes an Optimus cluster; see docs/operations/monitoring.md. Paths are relative to this file.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [optimus-rules.yml]

scrape_configs:
  # Each server's own metrics.
  - job_name: optimus-servers
    scheme: https
    authorization: { credentials_file: optimus/key }
    tls_config: { ca_file: optimus/ca.pem }
    file_sd_configs: [{ files: [optimus-targets.yml] }]
    relabel_configs: [{ action: keep, source_labels: [__role], regex: server }]

  # Nodes, replicas and the ingress. Any server returns those of the whole cluster.
  - job_name: optimus-usage
    scheme: https
    metrics_path: /federate
    params: { "match[]": ['{__name__=~"optimus_.*"}'] }
    authorization: { credentials_file: optimus/key }
    tls_config: { ca_file: optimus/ca.pem }
    file_sd_configs: [{ files: [optimus-targets.yml] }]
    relabel_configs: [{ action: keep, source_labels: [__role], regex: federation }]

  # The workloads' own metrics. They have a separate job, so that a response that is too large affects no other metrics.
  - job_name: optimus-applications
    scheme: https
    metrics_path: /federate
    params: { "match[]": ['{replica!="", __name__!~"optimus_.*"}'] }
    authorization: { credentials_file: optimus/key }
    tls_config: { ca_file: optimus/ca.pem }
    file_sd_configs: [{ files: [optimus-targets.yml] }]
    relabel_configs: [{ action: keep, source_labels: [__role], regex: federation }]
