# Unit tests for docs/alerts.yml. Run them with: promtool test rules tests/docs/support/alert_tests.yml
rule_files: [../../../docs/alerts.yml]
evaluation_interval: 15s

tests:
  - name: NobodyActive fires when the only active node's metrics are stale
    interval: 15s
    input_series:
      - { series: 'up{job="active-passive", cluster="c", instance="1"}', values: "1x40" }
      - { series: 'up{job="active-passive", cluster="c", instance="2"}', values: "0x40" }
      - { series: 'active_passive_active{job="active-passive", cluster="c", instance="1"}', values: "1x40" }
      # The agent hangs from the third minute on.
      - series: 'active_passive_last_run_timestamp_seconds{job="active-passive", cluster="c", instance="1"}'
        values: "0+15x12 180x28"
    alert_rule_test:
      - { eval_time: 285s, alertname: NobodyActive }
      - eval_time: 5m
        alertname: NobodyActive
        exp_alerts:
          - exp_labels: { severity: critical, cluster: c }
            exp_annotations: { summary: "c: no node is active" }

  - name: NobodyActive fires when all nodes are down
    interval: 15s
    input_series:
      - { series: 'up{job="active-passive", cluster="c", instance="1"}', values: "0x20" }
    alert_rule_test:
      - eval_time: 1m
        alertname: NobodyActive
        exp_alerts:
          - exp_labels: { severity: critical, cluster: c }
            exp_annotations: { summary: "c: no node is active" }

  - name: NotServed fires for a crash loop, but not for a single restart
    interval: 15s
    input_series:
      - { series: 'active_passive_served{cluster="c", instance="1"}', values: "1x20 0x2 1 0x3 1 0x3 1 0x20" }
      - { series: 'active_passive_served{cluster="c", instance="2"}', values: "1x20 0x2 1 0x3 1 0x3 1 0x20" }
      - { series: 'active_passive_served{cluster="other", instance="3"}', values: "1x20 0x2 1x40" }
      # This node's agent hangs, so its metrics are stale.
      - { series: 'active_passive_served{cluster="c", instance="4"}', values: "1x50" }
      - { series: 'active_passive_last_run_timestamp_seconds{cluster="c", instance="1"}', values: "0+15x50" }
      - { series: 'active_passive_last_run_timestamp_seconds{cluster="c", instance="2"}', values: "0+15x50" }
      - { series: 'active_passive_last_run_timestamp_seconds{cluster="c", instance="4"}', values: "0x50" }
      - { series: 'active_passive_last_run_timestamp_seconds{cluster="other", instance="3"}', values: "0+15x50" }
    alert_rule_test:
      - { eval_time: 6m, alertname: NotServed }
      - eval_time: 9m
        alertname: NotServed
        exp_alerts:
          - exp_labels: { severity: critical, cluster: c }
            exp_annotations: { summary: "c: clients were not served for most of the last 5 minutes" }

  - name: TwoActive fires for two active nodes in the same cluster
    interval: 15s
    input_series:
      - { series: 'active_passive_active{cluster="c", instance="1"}', values: "1x20" }
      - { series: 'active_passive_active{cluster="c", instance="2"}', values: "0x3 1x16" }
      - { series: 'active_passive_active{cluster="other", instance="3"}', values: "1x20" }
      - { series: 'active_passive_last_run_timestamp_seconds{cluster="c", instance="1"}', values: "0+15x20" }
      - { series: 'active_passive_last_run_timestamp_seconds{cluster="c", instance="2"}', values: "0+15x20" }
      - { series: 'active_passive_last_run_timestamp_seconds{cluster="other", instance="3"}', values: "0+15x20" }
    alert_rule_test:
      - { eval_time: 105s, alertname: TwoActive }
      - eval_time: 2m
        alertname: TwoActive
        exp_alerts:
          - exp_labels: { severity: critical, cluster: c }
            exp_annotations: { summary: "c: 2 nodes report that they are active" }

  - name: TwoActive ignores the stale metrics of a hung former active node
    interval: 15s
    input_series:
      - { series: 'active_passive_active{cluster="c", instance="1"}', values: "1x40" }
      - { series: 'active_passive_active{cluster="c", instance="2"}', values: "0x4 1x35" }
      - { series: 'active_passive_last_run_timestamp_seconds{cluster="c", instance="1"}', values: "0+15x4 60x35" }
      - { series: 'active_passive_last_run_timestamp_seconds{cluster="c", instance="2"}', values: "0+15x40" }
    alert_rule_test:
      - { eval_time: 2m, alertname: TwoActive }
      - { eval_time: 135s, alertname: TwoActive }
      - { eval_time: 150s, alertname: TwoActive }
      - { eval_time: 3m, alertname: TwoActive }
      - { eval_time: 5m, alertname: TwoActive }

  - name: NodeAway fires even if a hung peer still reports the node
    interval: 1m
    input_series:
      - { series: 'active_passive_peer_seen{cluster="c", instance="1", peer="2"}', values: "1x30" }
      - { series: 'active_passive_peer_seen{cluster="c", instance="1", peer="3"}', values: "1x4 0x25" }
      - { series: 'active_passive_peer_seen{cluster="c", instance="2", peer="3"}', values: "1x30" }
      - { series: 'active_passive_last_run_timestamp_seconds{cluster="c", instance="1"}', values: "0+60x30" }
      - { series: 'active_passive_last_run_timestamp_seconds{cluster="c", instance="2"}', values: "0x30" }
    alert_rule_test:
      - { eval_time: 14m, alertname: NodeAway }
      - eval_time: 15m
        alertname: NodeAway
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, peer: "3" }
            exp_annotations: { summary: "c: no other node can reach 3" }

  - name: NodeUnfit fires for a lasting fault, but not for a brief one
    interval: 1m
    input_series:
      - { series: 'active_passive_unfit{cluster="c", instance="1"}', values: "1x10 0x20" }
      - { series: 'active_passive_unfit{cluster="c", instance="2"}', values: "1x30" }
    alert_rule_test:
      - { eval_time: 14m, alertname: NodeUnfit }
      - eval_time: 15m
        alertname: NodeUnfit
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, instance: "2" }
            exp_annotations: { summary: "c: 2 cannot become active" }

  - name: RoleFlaps fires after a second crash, but not after one crash and failback
    interval: 1m
    input_series:
      - { series: 'active_passive_active{cluster="c", instance="1"}', values: "1x30 _x4 1x10 _x20" }
      - { series: 'active_passive_term{cluster="c", instance="1"}', values: "1x30 _x4 3x10 _x20" }
      - { series: 'active_passive_active{cluster="c", instance="2"}', values: "0x31 1x3 0x11 1x19" }
      - { series: 'active_passive_term{cluster="c", instance="2"}', values: "1x31 2x3 3x11 4x19" }
    alert_rule_test:
      - { eval_time: 46m, alertname: RoleFlaps }
      - eval_time: 50m
        alertname: RoleFlaps
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c }
            exp_annotations: { summary: "c: the active role moved at least three times in 30 minutes" }

  - name: RolloutStuck fires when a node lacks a release for 15 minutes
    interval: 1m
    input_series:
      - { series: 'active_passive_release_pending{cluster="c", instance="1"}', values: "1x5 0x30" }
      - { series: 'active_passive_release_pending{cluster="c", instance="2"}', values: "1x30" }
    alert_rule_test:
      - { eval_time: 14m, alertname: RolloutStuck }
      - eval_time: 15m
        alertname: RolloutStuck
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, instance: "2" }
            exp_annotations: { summary: "c: 2 has not fully applied the latest published configuration" }

  - name: UpdatesFailed fires after failed updates and clears after successful ones
    interval: 1m
    input_series:
      - { series: 'active_passive_updates_failed{cluster="c", instance="1"}', values: "0x60" }
      - { series: 'active_passive_updates_failed{cluster="c", instance="2"}', values: "1x30 0x30" }
    alert_rule_test:
      - { eval_time: 14m, alertname: UpdatesFailed }
      - eval_time: 15m
        alertname: UpdatesFailed
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c }
            exp_annotations: { summary: "c: at least one node is missing operating system updates that were due" }
      - { eval_time: 31m, alertname: UpdatesFailed }

  - name: NodeWarning fires only for a warning that needs a person
    interval: 1m
    input_series:
      - { series: 'active_passive_warning{cluster="c", instance="1", code="task_failed", notify="true"}', values: "1x20" }
      - { series: 'active_passive_warning{cluster="c", instance="2", code="stopped_by_hand", notify="false"}', values: "1x20" }
    alert_rule_test:
      - { eval_time: 14m, alertname: NodeWarning }
      - eval_time: 15m
        alertname: NodeWarning
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c, instance: "1", code: task_failed, notify: "true" }
            exp_annotations: { summary: "c: 1 has the warning task_failed" }

  - name: NoFailover fires for an active node without a successor, but not for stale metrics
    interval: 15s
    input_series:
      - { series: 'active_passive_no_failover{cluster="c", instance="1"}', values: "1x50" }
      - { series: 'active_passive_last_run_timestamp_seconds{cluster="c", instance="1"}', values: "0+15x50" }
      - { series: 'active_passive_no_failover{cluster="hung", instance="2"}', values: "1x50" }
      - { series: 'active_passive_last_run_timestamp_seconds{cluster="hung", instance="2"}', values: "0x50" }
    alert_rule_test:
      - { eval_time: 9m, alertname: NoFailover }
      - eval_time: 10m
        alertname: NoFailover
        exp_alerts:
          - exp_labels: { severity: warning, cluster: c }
            exp_annotations: { summary: "c: no node could take over if the active node failed" }
