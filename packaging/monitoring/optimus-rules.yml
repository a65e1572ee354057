# Alerting rules for the jobs of prometheus.yml. Every server reports the cluster-wide gauges, so the rules take their maximum.
groups:
  - name: optimus
    rules:
      - alert: OptimusTargetDown
        expr: up{job=~"optimus-(servers|usage|applications)"} == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }} for {{ $labels.job }}"
          description: Read the error on Prometheus's targets page, then run `optimus cluster`.

      - alert: OptimusNoLeader
        expr: max(optimus_raft{what="has_leader"}) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The cluster has no leader and cannot accept changes"
          description: Restart the failed servers until a majority is running.

      - alert: OptimusNodeDown
        expr: max(optimus_nodes{phase="down"}) > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "At least one node is down"
          description: Run `optimus nodes`, and check the host and its agent.

      - alert: OptimusNodeDiskNearlyFull
        expr: optimus_node_disk_used_bytes / (optimus_node_disk_used_bytes + optimus_node_disk_free_bytes) > 0.9
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The data disk of {{ $labels.node }} is more than 90% full"
          description: Free space on the node, or enlarge its disk.

      - alert: OptimusClockSkew
        expr: max(optimus_clocks_off) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The clock of a server or node is off by more than 1 s"
          description: Check time synchronisation on the hosts.

      - alert: OptimusClusterSnapshotFailing
        expr: increase(optimus_rescue_failures_total[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} could not write a cluster snapshot or archive file"
          description: Read the server's log, and check the destination's free space.

      - alert: OptimusTaskPanicked
        expr: increase(optimus_panics_total[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "A background task of {{ $labels.instance }} panicked"
          description: Report this bug, with the server's log.

      - alert: OptimusWorkloadThrottled
        expr: max by (project, environment, workload) (rate(optimus_allocation_cpu_throttled_seconds_total[5m])) > 0.25
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.project }}/{{ $labels.environment }}/{{ $labels.workload }} is throttled more than 25% of the time"
          description: Raise the workload's `cpu`, or add replicas.

      - alert: OptimusHigh5xxRate
        expr: |
          sum by (project, environment, workload) (rate(optimus_ingress_requests_total{status="5xx"}[5m]))
            / (sum by (project, environment, workload) (rate(optimus_ingress_requests_total[5m])) > 0.1) > 0.05
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "More than 5% of the requests to {{ $labels.project }}/{{ $labels.environment }}/{{ $labels.workload }} fail"
          description: Read `optimus logs`. If a deployment caused the errors, run `optimus rollback`.

      - alert: OptimusApplicationScrapeFailing
        expr: max by (project, environment, workload, reason) (optimus_scrape_error) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The metrics of {{ $labels.project }}/{{ $labels.environment }}/{{ $labels.workload }} cannot be scraped: {{ $labels.reason }}"
          description: Run `optimus status` to see the error.

      - alert: OptimusBackupOverdue
        expr: max by (workload) (optimus_backup_late) == 1
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.workload }} misses its recovery point objective"
          description: Run `optimus backup` to see the cause.

      - alert: OptimusBackupFailed
        expr: max by (workload) (optimus_backup_failed) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A backup, check or restore test of {{ $labels.workload }} failed"
          description: Run `optimus backup` to see the cause.
