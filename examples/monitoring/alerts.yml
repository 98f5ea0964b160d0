# Alerts for Prometheus. `see` names the section of docs/operations/troubleshooting.md that says what to do.
groups:
  - name: flockwork
    rules:
      - alert: FlockworkNodeDown
        expr: max(flockwork_members{state="down"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Nodes that are down: {{ $value }}. Their jobs run elsewhere."
          see: A node is down
      - alert: FlockworkSplitOrStuck
        expr: max by (state) (flockwork_cluster_state{state=~"split|stuck"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The cluster is {{ $labels.state }}. `flockwork debug` names the nodes."
          see: The nodes do not agree
      - alert: FlockworkNodesDisagree
        expr: min(flockwork_converged) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The nodes do not see the same members, or do not have the same jobs.
          see: The nodes do not agree
      - alert: FlockworkImpossibleJobs
        expr: sum(flockwork_jobs{role="impossible"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Jobs that wait although no node can run them: {{ $value }}."
          see: A job does not start
      - alert: FlockworkWarnings
        expr: max(flockwork_complaints) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "`flockwork nodes` prints a warning that needs a person."
          see: Warnings below the table of nodes
      - alert: FlockworkClocksDiffer
        expr: max(flockwork_clock_skew_seconds) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The clocks of two nodes differ by {{ $value }} s."
          see: The clocks differ
      - alert: FlockworkFalseVerdicts
        expr: sum(increase(flockwork_false_downs_total[1h])) > 3
        labels: {severity: warning}
        annotations:
          summary: Nodes that were alive were declared down several times in an hour.
          see: Live nodes are declared down
      - alert: FlockworkDiskNearlyFull
        expr: min by (instance) (flockwork_disk_free_bytes) < 2e9
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B of free disk space."
          see: The disk is full
      - alert: FlockworkPanic
        expr: increase(flockwork_panics_total[10m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} had an internal error."
          see: A node reports an internal error
