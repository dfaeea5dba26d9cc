# Alerting rules for Quorate. Page for the severity `critical`; `warning` can wait for working hours.
#
# Nodes compute their conditions themselves, as for `quorate cluster status`. These rules decide how long a
# condition may last, and add what only Prometheus can see: trends, and nodes that do not respond.
# Every rule keeps the labels that can tell two clusters apart, and drops the label `shard`, so that an alert fires
# once for a node. tests/external/alerts tests them.
groups:
  - name: quorate
    rules:
      # The names of each target's node and cluster. They are remembered while the target is down. A target that has
      # never responded is named after its instance and job.
      - record: quorate:node:info
        expr: |
          max without (shard) (quorate_cluster_info)
          or on (job, cluster, namespace, instance) (quorate:node:info and on (job, cluster, namespace, instance) up)
          or on (job, cluster, namespace, instance) label_replace(label_replace(
            up{job=~".*quorate.*"} * 0 + 1, "node", "$1", "instance", "(.*)"), "cluster_name", "$1", "job", "(.*)")
      # The conditions that nodes report about themselves.
      - record: quorate:node:condition
        expr: |
          max without (shard) (quorate_health_condition)
          * on (job, cluster, namespace, instance, node) group_left (cluster_name, cluster_id) quorate:node:info
      # The members that Prometheus can reach.
      - record: quorate:node:up
        expr: |
          quorate:node:info and on (job, cluster, namespace, instance) up == 1
          unless on (job, cluster, namespace, instance) quorate:node:condition{condition=~"not_admitted|removed|left_ring"}
      # The members that reach a majority.
      - record: quorate:node:in_majority
        expr: |
          quorate:node:up
          unless on (job, cluster, namespace, instance) quorate_health_condition{condition="no_majority"}
      # The members whose view of the others counts. To an isolated node, all healthy nodes appear down.
      - record: quorate:node:witness
        expr: quorate:node:in_majority or on (job, cluster, namespace, cluster_name, cluster_id) quorate:node:up
      # Each condition once, however many nodes report it.
      - record: quorate:condition
        expr: |
          max by (job, cluster, namespace, cluster_name, cluster_id, node, condition, severity) (
            quorate:node:condition or quorate_health_condition
            * on (job, cluster, namespace, instance) group_left (cluster_name, cluster_id) quorate:node:witness)
      # The members that other members cannot reach.
      - record: quorate:node:unreachable
        expr: max without (condition, severity) (quorate:condition{condition=~"node_down|node_unresponsive|shard_unreachable"})
      # The nodes that can hold up a quorum or a ring change. Alerts about a whole cluster list them in `nodes`.
      - record: quorate:node:impaired
        expr: |
          quorate:node:unreachable or max without (condition, severity) (
            quorate:condition{node!="", severity="critical"} or quorate:condition{condition="rebuilding"})

      - alert: QuorateClusterUnreachable
        expr: |
          group by (job, cluster, namespace, cluster_name, cluster_id) (
            max_over_time(quorate:node:info{cluster_id!=""}[6h])
            or (quorate:node:info unless on (job, cluster, namespace) quorate:node:info{cluster_id!=""}))
          unless on (job, cluster, namespace, cluster_name, cluster_id) quorate:node:up
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: >-
            Cluster {{ $labels.cluster_name }}: no member responds to Prometheus.
          nodes: >-
            {{ range $i, $member := printf `group by (node) (
              max_over_time(quorate:node:info{job=%q, cluster=%q, namespace=%q, cluster_id=%q}[6h])
              unless on (job, cluster, namespace, instance) up == 1)`
              $labels.job $labels.cluster $labels.namespace $labels.cluster_id | query | sortByLabel "node"
            }}{{ if $i }}, {{ end }}{{ $member.Labels.node }}{{ end }}
          runbook_url: file:///usr/share/doc/quorate/node/docs/how-to/runbook.md#quorateclusterunreachable

      - alert: QuorateMajorityLost
        expr: |
          quorate:condition{condition="no_majority"}
          unless on (job, cluster, namespace, cluster_name, cluster_id) quorate:node:in_majority
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: >-
            Cluster {{ $labels.cluster_name }}: no node reaches a majority. Members are down, or the network is
            partitioned.
          nodes: &impaired_nodes >-
            {{ range $i, $member := printf "quorate:node:impaired{job=%q, cluster=%q, namespace=%q, cluster_id=%q}"
              $labels.job $labels.cluster $labels.namespace $labels.cluster_id | query | sortByLabel "node"
            }}{{ if $i }}, {{ end }}{{ $member.Labels.node }}{{ end }}
          runbook_url: file:///usr/share/doc/quorate/node/docs/how-to/runbook.md#quoratemajoritylost

      # The label `bucket` exists only if Prometheus scrapes with a token.
      - alert: QuorateOperationsUnavailable
        expr: |
          max by (job, cluster, namespace, cluster_name, cluster_id, bucket) (
            quorate_unavailable_keys_ratio
            * on (job, cluster, namespace, instance) group_left (cluster_name, cluster_id) quorate:node:witness)
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: >-
            Cluster {{ $labels.cluster_name }}: some operations{{ with $labels.bucket }} in bucket {{ . }}{{ end }}
            lack a quorum.
          operations: >-
            {{ range $i, $failing := printf `max by (operation) (
              quorate_unavailable_keys_ratio{job=%q, cluster=%q, namespace=%q, bucket=%q}
              and on (job, cluster, namespace, instance) quorate:node:witness{cluster_id=%q})`
              $labels.job $labels.cluster $labels.namespace $labels.bucket $labels.cluster_id
              | query | sortByLabel "operation"
            }}{{ if $i }}, {{ end }}{{ $failing.Labels.operation }}
            ({{ $failing.Value | humanizePercentage }} of keys){{ end }}
          nodes: *impaired_nodes
          runbook_url: file:///usr/share/doc/quorate/node/docs/how-to/runbook.md#quorateoperationsunavailable

      - alert: QuorateQuorumsFail
        expr: |
          (sum without (op, outcome, shard) (
            rate(quorate_requests_total{op!="admin", outcome=~"unavailable|unknown_outcome"}[2m])) > 0.1)
          * on (job, cluster, namespace, instance) group_left (cluster_name, cluster_id, node) quorate:node:info
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: >-
            Cluster {{ $labels.cluster_name }}: {{ $value | humanize }} requests per second fail to reach a quorum
            on {{ $labels.node }}.
          runbook_url: file:///usr/share/doc/quorate/node/docs/how-to/runbook.md#quoratequorumsfail

      - alert: QuorateNodeDown
        expr: quorate:node:unreachable unless on (job, cluster, namespace, cluster_name, cluster_id, node) quorate:node:up
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: >-
            Cluster {{ $labels.cluster_name }}: {{ $labels.node }} responds neither to its peers nor to Prometheus.
          runbook_url: file:///usr/share/doc/quorate/node/docs/how-to/runbook.md#quoratenodedown

      # A node in a crash loop is never down for long enough to raise QuorateNodeDown.
      - alert: QuorateNodeRestarts
        expr: |
          (max without (shard) (resets(quorate_uptime_seconds[30m])) > 3)
          * on (job, cluster, namespace, instance) group_left (cluster_name, cluster_id, node) quorate:node:info
        labels: { severity: warning }
        annotations:
          summary: >-
            Cluster {{ $labels.cluster_name }}: {{ $labels.node }} has restarted {{ $value }} times in 30 minutes.
          runbook_url: file:///usr/share/doc/quorate/node/docs/how-to/runbook.md#quoratenoderestarts

      - alert: QuorateNetworkPartition
        expr: quorate:node:unreachable and on (job, cluster, namespace, cluster_name, cluster_id, node) quorate:node:up
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: >-
            Cluster {{ $labels.cluster_name }}: {{ $labels.node }} is running, but some members cannot reach it.
          runbook_url: file:///usr/share/doc/quorate/node/docs/how-to/runbook.md#quoratenetworkpartition

      - alert: QuorateNodeCannotServe
        expr: quorate:condition{condition=~"disk_hanging|store_unopenable|certificate_expired|certificate_revoked", severity="critical"}
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: >-
            Cluster {{ $labels.cluster_name }}: {{ $labels.node }} is running, but cannot serve requests
            ({{ $labels.condition }}).
          runbook_url: file:///usr/share/doc/quorate/node/docs/how-to/runbook.md#quoratenodecannotserve

      - alert: QuorateNodeNeedsAttention
        expr: quorate:condition{condition=~"write_stall|engine_limit|second_cluster|certificate_mismatch|removed"}
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: >-
            Cluster {{ $labels.cluster_name }}: {{ $labels.node }} reports {{ $labels.condition }}.
          runbook_url: file:///usr/share/doc/quorate/node/docs/how-to/runbook.md#quoratenodeneedsattention

      - alert: QuorateClockOffset
        expr: quorate:condition{condition=~"clock_offset|clocks_disagree"}
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: >-
            Cluster {{ $labels.cluster_name }}: {{ if $labels.node }}the clock of {{ $labels.node }} is at least half a
            second from the others{{ else }}no majority of the clocks agrees, so restart no node{{ end }}.
          runbook_url: file:///usr/share/doc/quorate/node/docs/how-to/runbook.md#quorateclockoffset

      - alert: QuorateNoClusterTime
        expr: quorate:condition{condition="no_cluster_time"}
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: >-
            Cluster {{ $labels.cluster_name }}: {{ $labels.node }} cannot confirm cluster time, and rejects requests that
            involve a TTL.
          runbook_url: file:///usr/share/doc/quorate/node/docs/how-to/runbook.md#quoratenoclustertime

      - alert: QuorateDiskFull
        expr: quorate:condition{condition="disk_full"}
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: >-
            Cluster {{ $labels.cluster_name }}: {{ $labels.node }} has less disk space free than its disk_free_min, and
            rejects new values.
          runbook_url: file:///usr/share/doc/quorate/node/docs/how-to/runbook.md#quoratediskfull

      - alert: QuorateDiskFillingUp
        expr: |
          min without (shard) (
            quorate_storage_free_bytes >= quorate_storage_free_min_bytes and on (job, cluster, namespace, instance) (
            quorate:node:condition{condition="disk_low"}
            or quorate_storage_free_bytes < 2 * quorate_storage_free_min_bytes
            or (predict_linear(quorate_storage_free_bytes[1h], 8 * 3600) < quorate_storage_free_min_bytes
              unless on (job, cluster, namespace, instance)
              (max_over_time(quorate_transfers_active[1h]) > 0 or max_over_time(quorate_rebuilding[1h]) > 0))))
          * on (job, cluster, namespace, instance) group_left (cluster_name, cluster_id, node) quorate:node:info
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: >-
            Cluster {{ $labels.cluster_name }}: the disk of {{ $labels.node }} will soon be full;
            {{ $value | humanize1024 }}B are free.
          runbook_url: file:///usr/share/doc/quorate/node/docs/how-to/runbook.md#quoratediskfillingup

      # On an idle node, a single slow sync would determine the percentile.
      - alert: QuorateDiskSlow
        expr: |
          max without (shard) (
            histogram_quantile(0.99, rate(quorate_storage_fsync_duration_seconds_bucket[5m])) > 0.05
            and ignoring (le) increase(quorate_storage_fsync_duration_seconds_bucket{le="+Inf"}[5m])
            - ignoring (le) increase(quorate_storage_fsync_duration_seconds_bucket{le="0.0512"}[5m]) > 2)
          * on (job, cluster, namespace, instance) group_left (cluster_name, cluster_id, node) quorate:node:info
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: >-
            Cluster {{ $labels.cluster_name }}: {{ $labels.node }} has a p99 fsync latency of
            {{ $value | humanizeDuration }}.
          runbook_url: file:///usr/share/doc/quorate/node/docs/how-to/runbook.md#quoratediskslow

      - alert: QuorateDiskDamagesData
        expr: |
          sum without (shard) (
            quorate_storage_corruption_findings > 0 or increase(quorate_storage_corrupt_records_total[1h]) > 0)
          * on (job, cluster, namespace, instance) group_left (cluster_name, cluster_id, node) quorate:node:info
        labels: { severity: warning }
        annotations:
          summary: >-
            Cluster {{ $labels.cluster_name }}: {{ $labels.node }} has found corrupt data on its disk.
          runbook_url: file:///usr/share/doc/quorate/node/docs/how-to/runbook.md#quoratediskdamagesdata

      - alert: QuorateDataLoss
        expr: quorate:condition{condition="data_loss"}
        labels: { severity: critical }
        annotations:
          summary: >-
            Cluster {{ $labels.cluster_name }}: {{ $labels.node }} has lost records that no replica can restore.
          runbook_url: file:///usr/share/doc/quorate/node/docs/how-to/runbook.md#quoratedataloss

      - alert: QuorateHintsNearLimit
        expr: quorate:condition{condition="hints_near_limit"}
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: >-
            Cluster {{ $labels.cluster_name }}: {{ $labels.node }} is running out of space for hints.
          runbook_url: file:///usr/share/doc/quorate/node/docs/how-to/runbook.md#quoratehintsnearlimit

      - alert: QuorateRingChangeStalled
        expr: quorate:condition{condition="ring_change_stalled"}
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: >-
            Cluster {{ $labels.cluster_name }}: a ring change makes no progress.
          nodes: *impaired_nodes
          runbook_url: file:///usr/share/doc/quorate/node/docs/how-to/runbook.md#quorateringchangestalled

      - alert: QuorateTransferStalled
        expr: quorate:condition{condition="transfer_stalled"}
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: >-
            Cluster {{ $labels.cluster_name }}: a rebuild or transfer on {{ $labels.node }} makes no progress.
          runbook_url: file:///usr/share/doc/quorate/node/docs/how-to/runbook.md#quoratetransferstalled

      - alert: QuorateRequestsRefused
        expr: |
          (sum without (shard) (rate(quorate_refusals_total{limit!="draining"}[5m])) > 0)
          * on (job, cluster, namespace, instance) group_left (cluster_name, cluster_id, node) quorate:node:info
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: >-
            Cluster {{ $labels.cluster_name }}: {{ $labels.node }} rejects requests at the limit
            {{ $labels.limit }}.
          runbook_url: file:///usr/share/doc/quorate/node/docs/how-to/runbook.md#quoraterequestsrefused

      - alert: QuorateCertificateExpires
        expr: quorate:condition{condition=~"certificate_expiring|certificate_expired", severity="warning"}
        labels: { severity: warning }
        annotations:
          summary: >-
            Cluster {{ $labels.cluster_name }}: a certificate of {{ $labels.node }} expires within 30 days, or has
            expired.
          runbook_url: file:///usr/share/doc/quorate/node/docs/how-to/runbook.md#quoratecertificateexpires

      - alert: QuorateTombstoneGcBlocked
        expr: quorate:condition{condition="gc_blocked"}
        for: 1d
        labels: { severity: warning }
        annotations:
          summary: >-
            Cluster {{ $labels.cluster_name }}: {{ $labels.node }} has blocked tombstone garbage collection for a
            day.
          runbook_url: file:///usr/share/doc/quorate/node/docs/how-to/runbook.md#quoratetombstonegcblocked

      - alert: QuorateSiblingsPileUp
        expr: |
          (histogram_quantile(0.99, sum without (shard) (rate(quorate_siblings_returned_bucket[1h]))) > 8)
          * on (job, cluster, namespace, instance) group_left (cluster_name, cluster_id, node) quorate:node:info
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: >-
            Cluster {{ $labels.cluster_name }}: reads on {{ $labels.node }} return many siblings.
          runbook_url: file:///usr/share/doc/quorate/node/docs/how-to/runbook.md#quoratesiblingspileup

      - alert: QuorateScrapeFails
        expr: |
          (quorate:node:info and on (job, cluster, namespace, cluster_id) quorate:node:up
            or quorate:node:info{cluster_id=""} and on (job, cluster, namespace) quorate:node:up)
          and on (job, cluster, namespace, instance) up == 0
          unless on (job, cluster, namespace, cluster_name, cluster_id, node) quorate:node:unreachable
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: >-
            Cluster {{ $labels.cluster_name }}: Prometheus cannot scrape {{ $labels.node }} at
            {{ $labels.instance }}.
          runbook_url: file:///usr/share/doc/quorate/node/docs/how-to/runbook.md#quoratescrapefails

      - alert: QuorateMetricsMissing
        expr: absent(quorate:node:info)
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: >-
            Prometheus has no Quorate targets, so no cluster is monitored.
          runbook_url: file:///usr/share/doc/quorate/node/docs/how-to/runbook.md#quoratemetricsmissing
