# Run it with `promtool test rules alerts.test.yml`.
rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - interval: 1m
    input_series:
      # One of two nodes sees the other one as down from minute 2 on.
      - {series: 'flockwork_members{instance="a", state="down"}', values: "0 0 1x20"}
      - {series: 'flockwork_members{instance="b", state="down"}', values: "0x20"}
      - {series: 'flockwork_cluster_state{instance="a", state="converged"}', values: "1 1 0x20"}
      - {series: 'flockwork_cluster_state{instance="a", state="split"}', values: "0 0 1x20"}
      - {series: 'flockwork_cluster_state{instance="a", state="stuck"}', values: "0x20"}
      - {series: 'flockwork_converged{instance="a"}', values: "1 1 0x20"}
      - {series: 'flockwork_jobs{instance="a", role="impossible"}', values: "2x20"}
      - {series: 'flockwork_jobs{instance="b", role="impossible"}', values: "1x20"}
      - {series: 'flockwork_complaints{instance="a"}', values: "1x20"}
      - {series: 'flockwork_clock_skew_seconds{instance="a"}', values: "7x20"}
      - {series: 'flockwork_false_downs_total{instance="a"}', values: "0+1x20"}
      - {series: 'flockwork_disk_free_bytes{instance="a"}', values: "1073741824x20"}
      - {series: 'flockwork_panics_total{instance="a"}', values: "0x10 1x10"}
    alert_rule_test:
      - {eval_time: 3m, alertname: FlockworkSplitOrStuck}
      - eval_time: 5m
        alertname: FlockworkSplitOrStuck
        exp_alerts:
          - exp_labels: {severity: critical, state: split}
            exp_annotations:
              summary: The cluster is split. `flockwork debug` names the nodes.
              see: The nodes do not agree
      - {eval_time: 6m, alertname: FlockworkNodeDown}
      - eval_time: 8m
        alertname: FlockworkNodeDown
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations: {summary: "Nodes that are down: 1. Their jobs run elsewhere.", see: A node is down}
      - eval_time: 8m
        alertname: FlockworkNodesDisagree
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: The nodes do not see the same members, or do not have the same jobs.
              see: The nodes do not agree
      - eval_time: 11m
        alertname: FlockworkImpossibleJobs
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations: {summary: "Jobs that wait although no node can run them: 3.", see: A job does not start}
      - eval_time: 6m
        alertname: FlockworkWarnings
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "`flockwork nodes` prints a warning that needs a person."
              see: Warnings below the table of nodes
      - eval_time: 6m
        alertname: FlockworkClocksDiffer
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations: {summary: The clocks of two nodes differ by 7 s., see: The clocks differ}
      - eval_time: 10m
        alertname: FlockworkFalseVerdicts
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: Nodes that were alive were declared down several times in an hour.
              see: Live nodes are declared down
      - eval_time: 6m
        alertname: FlockworkDiskNearlyFull
        exp_alerts:
          - exp_labels: {severity: critical, instance: a}
            exp_annotations: {summary: a has 1GiB of free disk space., see: The disk is full}
      - {eval_time: 9m, alertname: FlockworkPanic}
      - eval_time: 14m
        alertname: FlockworkPanic
        exp_alerts:
          - exp_labels: {severity: critical, instance: a}
            exp_annotations: {summary: a had an internal error., see: A node reports an internal error}
