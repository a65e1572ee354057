# Run with `promtool test rules`. Each fault ends by minute 21, so its alert fires at minute 20 and is resolved at minute 40.
rule_files: [optimus-rules.yml]

tests:
  - interval: 1m
    input_series:
      - { series: 'up{job="optimus-servers",instance="s1"}', values: 0x20 1x30 }
      - { series: 'up{job="other"}', values: 0x50 }
    alert_rule_test:
      - alertname: OptimusTargetDown
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: critical, job: optimus-servers, instance: s1 }
            exp_annotations:
              summary: "Prometheus cannot scrape s1 for optimus-servers"
              description: Read the error on Prometheus's targets page, then run `optimus cluster`.
      - { alertname: OptimusTargetDown, eval_time: 40m }

  - interval: 1m
    input_series:
      - { series: 'optimus_raft{what="has_leader",job="optimus-servers",instance="s1"}', values: 0x20 1x30 }
      - { series: 'optimus_raft{what="has_leader",job="optimus-servers",instance="s2"}', values: 0x50 }
    alert_rule_test:
      - alertname: OptimusNoLeader
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: "The cluster has no leader and cannot accept changes"
              description: Restart the failed servers until a majority is running.
      - { alertname: OptimusNoLeader, eval_time: 40m }

  - interval: 1m
    input_series:
      - { series: 'optimus_nodes{phase="down",job="optimus-servers",instance="s1"}', values: 1x20 0x30 }
      - { series: 'optimus_nodes{phase="down",job="optimus-servers",instance="s2"}', values: 1x20 0x30 }
    alert_rule_test:
      - alertname: OptimusNodeDown
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: "At least one node is down"
              description: Run `optimus nodes`, and check the host and its agent.
      - { alertname: OptimusNodeDown, eval_time: 40m }

  - interval: 1m
    input_series:
      - { series: 'optimus_node_disk_used_bytes{node="a"}', values: 95x50 }
      - { series: 'optimus_node_disk_free_bytes{node="a"}', values: 5x20 50x30 }
    alert_rule_test:
      - alertname: OptimusNodeDiskNearlyFull
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, node: a }
            exp_annotations:
              summary: "The data disk of a is more than 90% full"
              description: Free space on the node, or enlarge its disk.
      - { alertname: OptimusNodeDiskNearlyFull, eval_time: 40m }

  - interval: 1m
    input_series:
      - { series: 'optimus_clocks_off{job="optimus-servers",instance="s1"}', values: 1x20 0x30 }
    alert_rule_test:
      - alertname: OptimusClockSkew
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: "The clock of a server or node is off by more than 1 s"
              description: Check time synchronisation on the hosts.
      - { alertname: OptimusClockSkew, eval_time: 40m }

  - interval: 1m
    input_series:
      - { series: 'optimus_rescue_failures_total{what="export",job="optimus-servers",instance="s1"}', values: 0x10 1x40 }
    alert_rule_test:
      - alertname: OptimusClusterSnapshotFailing
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: optimus-servers, instance: s1, what: export }
            exp_annotations:
              summary: "s1 could not write a cluster snapshot or archive file"
              description: Read the server's log, and check the destination's free space.
      - { alertname: OptimusClusterSnapshotFailing, eval_time: 40m }

  - interval: 1m
    input_series:
      - { series: 'optimus_panics_total{job="optimus-servers",instance="s1"}', values: 0x10 1x40 }
    alert_rule_test:
      - alertname: OptimusTaskPanicked
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: optimus-servers, instance: s1 }
            exp_annotations:
              summary: "A background task of s1 panicked"
              description: Report this bug, with the server's log.
      - { alertname: OptimusTaskPanicked, eval_time: 40m }

  - interval: 1m
    input_series:
      - { series: 'optimus_allocation_cpu_throttled_seconds_total{project="shop",environment="prod",workload="web"}', values: 0+30x20 600x30 }
      - { series: 'optimus_allocation_cpu_throttled_seconds_total{project="shop",environment="prod",workload="api"}', values: 0+6x50 }
    alert_rule_test:
      - alertname: OptimusWorkloadThrottled
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, project: shop, environment: prod, workload: web }
            exp_annotations:
              summary: "shop/prod/web is throttled more than 25% of the time"
              description: Raise the workload's `cpu`, or add replicas.
      - { alertname: OptimusWorkloadThrottled, eval_time: 40m }

  - interval: 1m
    input_series:
      - { series: 'optimus_ingress_requests_total{project="shop",environment="prod",workload="web",status="5xx"}', values: 0+60x20 1200x30 }
      - { series: 'optimus_ingress_requests_total{project="shop",environment="prod",workload="web",status="2xx"}', values: 0+240x50 }
      - { series: 'optimus_ingress_requests_total{project="shop",environment="prod",workload="api",status="5xx"}', values: 0+1x50 }
    alert_rule_test:
      - alertname: OptimusHigh5xxRate
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: critical, project: shop, environment: prod, workload: web }
            exp_annotations:
              summary: "More than 5% of the requests to shop/prod/web fail"
              description: Read `optimus logs`. If a deployment caused the errors, run `optimus rollback`.
      - { alertname: OptimusHigh5xxRate, eval_time: 40m }

  - interval: 1m
    input_series:
      - { series: 'optimus_scrape_error{project="shop",environment="prod",workload="web",replica="web-0",reason="too_many_series"}', values: 1x20 stale }
      - { series: 'optimus_scrape_error{project="shop",environment="prod",workload="web",replica="web-1",reason="too_many_series"}', values: 1x20 stale }
    alert_rule_test:
      - alertname: OptimusApplicationScrapeFailing
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, project: shop, environment: prod, workload: web, reason: too_many_series }
            exp_annotations:
              summary: "The metrics of shop/prod/web cannot be scraped: too_many_series"
              description: Run `optimus status` to see the error.
      - { alertname: OptimusApplicationScrapeFailing, eval_time: 40m }

  - interval: 1m
    input_series:
      - { series: 'optimus_backup_late{workload="shop/prod/db",job="optimus-servers",instance="s1"}', values: 1x20 0x30 }
      - { series: 'optimus_backup_late{workload="shop/prod/db",job="optimus-servers",instance="s2"}', values: 1x20 0x30 }
    alert_rule_test:
      - alertname: OptimusBackupOverdue
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: critical, workload: shop/prod/db }
            exp_annotations:
              summary: "shop/prod/db misses its recovery point objective"
              description: Run `optimus backup` to see the cause.
      - { alertname: OptimusBackupOverdue, eval_time: 40m }

  - interval: 1m
    input_series:
      - { series: 'optimus_backup_failed{workload="shop/prod/db",job="optimus-servers",instance="s1"}', values: 1x20 0x30 }
    alert_rule_test:
      - alertname: OptimusBackupFailed
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, workload: shop/prod/db }
            exp_annotations:
              summary: "A backup, check or restore test of shop/prod/db failed"
              description: Run `optimus backup` to see the cause.
      - { alertname: OptimusBackupFailed, eval_time: 40m }
