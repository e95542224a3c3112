# Prometheus alert rules for the clusters that prometheus.yml scrapes. When an alert fires, run
# `active-passive status` to see the cause and the next step.
#
# If a node's agent hangs or is stopped, Apache keeps serving its old metrics. Several rules
# therefore ignore nodes whose metrics are older than 60 seconds. If `period_seconds` is greater
# than 20, replace 60 with three times that value.
groups:
  - name: active-passive
    rules:
      - alert: NobodyActive
        expr: |
          group by (cluster) (up{job="active-passive"})
            unless on (cluster)
          (active_passive_active == 1 and time() - active_passive_last_run_timestamp_seconds < 60)
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.cluster }}: no node is active"

      - alert: NotServed
        # The rule uses an average, because a service in a crash loop is up for brief moments.
        expr: |
          avg_over_time((
            max by (cluster) (
              active_passive_served
                and on (cluster, instance)
              time() - active_passive_last_run_timestamp_seconds < 60
            )
          )[5m:15s]) < 0.5
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.cluster }}: clients were not served for most of the last 5 minutes"

      - alert: TwoActive
        expr: |
          count by (cluster)
          (active_passive_active == 1 and time() - active_passive_last_run_timestamp_seconds < 60)
            > 1
        # A hung node's old metrics can show it as active for up to a minute after a failover.
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.cluster }}: {{ $value }} nodes report that they are active"

      - alert: NodeAway
        expr: |
          max by (cluster, peer) (
            active_passive_peer_seen
              and on (cluster, instance)
            time() - active_passive_last_run_timestamp_seconds < 60
          ) == 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.cluster }}: no other node can reach {{ $labels.peer }}"

      - alert: NodeUnfit
        expr: active_passive_unfit == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.cluster }}: {{ $labels.instance }} cannot become active"

      - alert: NoFailover
        expr: |
          max by (cluster) (
            active_passive_no_failover
              and on (cluster, instance)
            time() - active_passive_last_run_timestamp_seconds < 60
          ) == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.cluster }}: no node could take over if the active node failed"

      - alert: NodeWarning
        expr: active_passive_warning{notify="true"} == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.cluster }}: {{ $labels.instance }} has the warning {{ $labels.code }}"

      - alert: RoleFlaps
        # The term (election number) increases whenever a node becomes active, so each change of
        # the term is one move of the active role.
        expr: |
          changes(max by (cluster) (active_passive_term and active_passive_active == 1)[30m:15s])
            >= 3
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.cluster }}: the active role moved at least three times in 30 minutes"

      - alert: RolloutStuck
        expr: active_passive_release_pending == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.cluster }}: {{ $labels.instance }} has not fully applied the latest published configuration"

      - alert: UpdatesFailed
        expr: max by (cluster) (active_passive_updates_failed) == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.cluster }}: at least one node is missing operating system updates that were due"
