# Prometheus alert rules for one cluster, whose scrape job is named `yard`.
groups:
  - name: trainyard
    rules:
      - alert: YardCoordinatorDown
        expr: up{job="yard"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Coordinator {{ $labels.instance }} does not respond
          description: Run `yard cluster status`.
      - alert: YardNoLeader
        expr: (sum(yard_leads) or vector(0)) != 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The cluster does not have exactly one leader
          description: Run `yard cluster status`.
      - alert: YardCoordinatorBehind
        expr: yard_applied_index < scalar(max(yard_applied_index offset 5m))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Coordinator {{ $labels.instance }} is five minutes behind the log
          description: Run `yard cluster status`.
      - alert: YardCoordinatorOverloaded
        expr: avg_over_time(yard_overloaded[10m]) > 0.5
        labels: {severity: warning}
        annotations:
          summary: Coordinator {{ $labels.instance }} is overloaded, so jobs start and recover more slowly
          description: Run `yard explain Y3017`.
      - alert: YardCoordinatorDiskFull
        expr: yard_disk_full == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The disk of coordinator {{ $labels.instance }} is full
          description: Run `yard doctor`.
      - alert: YardStateDiverged
        expr: yard_members_differ > 0
        for: 0m
        labels: {severity: critical}
        annotations:
          summary: The states of the coordinators differ
          description: Run `yard explain Y3005`.
      - alert: YardHistoryIncomplete
        expr: yard_history_incomplete == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Coordinator {{ $labels.instance }} lacks job history or metrics
          description: Run `yard cluster status`.
      - alert: YardNodesLost
        expr: max(yard_nodes{state="lost"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Nodes are unreachable
          description: Run `yard node ls`.
      - alert: YardNodesUnhealthy
        expr: max(yard_nodes_unwell) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Nodes accept no jobs because they are unhealthy
          description: Run `yard node ls`.
      - alert: YardNodeControlStreamBroken
        expr: max(yard_conditions{kind="ControlStream"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Nodes accept no jobs because their control stream is refused or keeps breaking
          description: Run `yard node ls` for the nodes and the error.
      - alert: YardGpusUnhealthy
        expr: max(yard_gpus{state="bad"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: GPUs are unhealthy
          description: Run `yard node ls`.
      - alert: YardJobsStalled
        expr: max(yard_attempts_stalled) > 0
        for: 30m
        labels: {severity: info}
        annotations:
          summary: Jobs hold resources and appear hung
          description: Run `yard top --all-users`.
      - alert: YardMetricsOmitted
        expr: max by (limit) (yard_scrape_limit_excess) > 0
        for: 15m
        labels: {severity: info}
        annotations:
          summary: Usage metrics are incomplete, because the limit on {{ $labels.limit }} is exceeded
          description: Run `yard usage` or `yard queue ls` for complete totals.
      - alert: YardProviderDown
        expr: max by (service) (yard_service_active) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Service {{ $labels.service }} has no active instance
          description: Run `yard explain Y3010`.
      - alert: YardPoolPaused
        expr: max by (pool) (yard_pool_paused) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Pool {{ $labels.pool }} orders no machines, because several failed
          description: Run `yard pool show {{ $labels.pool }}`.
      - alert: YardUnknownMachines
        expr: max by (service) (yard_unknown_machines) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Provider {{ $labels.service }} has VMs that the cluster has no record of
          description: Run `yard explain Y3011`.
