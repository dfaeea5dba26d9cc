# Alerts that should page an operator. node/docs/reference/metrics.md says what to do about each metric.
groups:
  - name: quorate
    rules:
      - alert: QuorateNodeDown
        expr: max(quorate_members{state="down"}) > 0
        for: 5m
        annotations: { summary: "{{ $value }} nodes are down" }
      - alert: QuorateQuorumsFail
        expr: sum(rate(quorate_requests_total{outcome=~"unavailable|unknown_outcome"}[5m])) > 0.1
        for: 2m
        annotations: { summary: "{{ $value }} requests per second fail to reach a quorum" }
      - alert: QuorateRequestsRefused
        expr: sum by (limit) (rate(quorate_refusals_total[5m])) > 0
        for: 5m
        annotations: { summary: "requests are being rejected at the limit {{ $labels.limit }}" }
      - alert: QuorateDiskDamagesData
        expr: quorate_storage_corruption_findings > 0 or increase(quorate_storage_corrupt_records_total[1h]) > 0
        annotations: { summary: "{{ $labels.instance }} has found corrupt data; check its disk, and see quorate cluster status" }
      - alert: QuorateDiskSlow
        expr: histogram_quantile(0.99, rate(quorate_storage_fsync_duration_seconds_bucket[5m])) > 0.05
        for: 10m
        annotations: { summary: "{{ $labels.instance }} has a p99 fsync latency of {{ $value }} s" }
      - alert: QuorateCertificateExpires
        expr: min(quorate_certificate_expiry_timestamp_seconds) - time() < 14 * 86400
        annotations: { summary: "a certificate expires in {{ $value | humanizeDuration }}: quorate tls renew" }
      - alert: QuorateTombstoneGcBlocked
        expr: max by (blocker) (quorate_gc_blocked_seconds) > 86400
        annotations: { summary: "{{ $labels.blocker }} has blocked tombstone GC for {{ $value | humanizeDuration }}" }
      - alert: QuorateSiblingsPileUp
        expr: histogram_quantile(0.99, sum by (le) (rate(quorate_siblings_returned_bucket[1h]))) > 8
        for: 1h
        annotations: { summary: "reads return many siblings: an application may be writing without contexts" }
