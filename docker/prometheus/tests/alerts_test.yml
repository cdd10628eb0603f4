# Each alert: silent shortly before it should speak, and what it says then.
# promtool test rules docker/prometheus/tests/*.yml
rule_files: [../rules/recording.yml, ../rules/alerts.yml]
evaluation_interval: 15s
# What is recorded comes first; without this promtool takes the groups in an order that differs from run to run.
group_eval_order: [torc-recording, torc-alerts]

tests:
  - name: a node is gone for a minute
    interval: 15s
    input_series:
      - {series: 'up{job="torc", instance="node-1:9081"}', values: '1x20 0x20'}
      - {series: 'up{job="torc", instance="node-2:9081"}', values: '1x40'}
      # What does not answer is named, and not counted once more.
      - {series: 'torc_nodes{job="torc", instance="node-2:9081"}', values: '3x40'}
      - {series: 'torc_nodes_live{job="torc", instance="node-2:9081"}', values: '3x20 2x20'}
    alert_rule_test:
      - {eval_time: 5m45s, alertname: TorcNodeDown, exp_alerts: []}
      - eval_time: 6m15s
        alertname: TorcNodeDown
        exp_alerts:
          - exp_labels: {instance: "node-1:9081", job: torc, severity: ticket}
            exp_annotations:
              summary: "node-1:9081 is down"
              description: "With n = 3, clients are not affected by one node that is down. Restart it; it rejoins from its data directory. If the disk is lost, replace the node."
              runbook: "docs/runbook.md#torcnodedown"
  - name: a pod is gone, and only the other nodes miss it
    interval: 15s
    input_series:
      - {series: 'up{job="torc", instance="node-1:9081"}', values: '1x40'}
      - {series: 'up{job="torc", instance="node-2:9081"}', values: '1x20 _x20'}
      - {series: 'torc_nodes{job="torc", instance="node-1:9081"}', values: '3x40'}
      - {series: 'torc_nodes_live{job="torc", instance="node-1:9081"}', values: '3x20 2x20'}
    alert_rule_test:
      - {eval_time: 5m45s, alertname: TorcNodeDown, exp_alerts: []}
      - eval_time: 6m15s
        alertname: TorcNodeDown
        exp_alerts:
          - exp_labels: {job: torc, severity: ticket}
            exp_annotations:
              summary: "members marked down: 1"
              description: "With n = 3, clients are not affected by one node that is down. Restart it; it rejoins from its data directory. If the disk is lost, replace the node."
              runbook: "docs/runbook.md#torcnodedown"
  - name: two members of three are dead
    interval: 15s
    input_series:
      - {series: 'torc_nodes{job="torc", instance="node-1:9081"}', values: '3x40'}
      - {series: 'torc_nodes_live{job="torc", instance="node-1:9081"}', values: '3x10 2x10 1x20'}
    alert_rule_test:
      - {eval_time: 5m45s, alertname: TorcQuorumInDanger, exp_alerts: []}
      - eval_time: 6m15s
        alertname: TorcQuorumInDanger
        exp_alerts:
          - exp_labels: {job: torc, severity: page}
            exp_annotations:
              summary: "some keys have too few live replicas for a quorum"
              description: "Requests for them fail. `torc status` names the bucket and the members that are down."
              runbook: "docs/runbook.md#torcquorumindanger"
  - name: a change of the ring waits for a node that is gone
    interval: 1m
    input_series:
      - {series: 'torc_partitions{job="torc", instance="node-4:9081", state="gaining"}', values: '0x10 64x60'}
      - {series: 'torc_transfer_bytes_total{job="torc", instance="node-4:9081"}', values: '0x10 0+1000000x10 10000000x50'}
    alert_rule_test:
      - {eval_time: 48m, alertname: TorcRingChangeStuck, exp_alerts: []}
      - eval_time: 54m
        alertname: TorcRingChangeStuck
        exp_alerts:
          - exp_labels: {job: torc, severity: ticket}
            exp_annotations:
              summary: "ring change has made no progress for 30 minutes"
              description: "Until it ends, moving keys need a quorum in both the old and the new ring. `torc ring follow` shows which node it is waiting for: restart that node, or abort the change with `torc ring abort`."
              runbook: "docs/runbook.md#torcringchangestuck"
  - name: a ring change is stuck in a bucket other than default
    interval: 1m
    input_series:
      - {series: 'torc_ring_changing{job="torc", instance="node-1:9081"}', values: '0x10 1x60'}
      - {series: 'torc_partitions{job="torc", instance="node-1:9081", state="gaining"}', values: '0x70'}
      - {series: 'torc_transfer_bytes_total{job="torc", instance="node-1:9081"}', values: '0x10 0+1000000x10 10000000x50'}
    alert_rule_test:
      - {eval_time: 48m, alertname: TorcRingChangeStuck, exp_alerts: []}
      - eval_time: 54m
        alertname: TorcRingChangeStuck
        exp_alerts:
          - exp_labels: {job: torc, severity: ticket}
            exp_annotations:
              summary: "ring change has made no progress for 30 minutes"
              description: "Until it ends, moving keys need a quorum in both the old and the new ring. `torc ring follow` shows which node it is waiting for: restart that node, or abort the change with `torc ring abort`."
              runbook: "docs/runbook.md#torcringchangestuck"
  - name: a node hangs or has no zone
    interval: 1m
    input_series:
      - {series: 'torc_finding{job="torc", instance="node-1:9081", kind="disk-stalled"}', values: '0x4 1x20'}
      - {series: 'torc_finding{job="torc", instance="node-1:9081", kind="disk-slow"}', values: '0x4 1x20'}
      - {series: 'torc_finding{job="torc", instance="node-1:9081", kind="peer-unreachable"}', values: '0x4 1x20'}
      - {series: 'torc_finding{job="torc", instance="node-1:9081", kind="log-stalled"}', values: '0x4 1x20'}
      - {series: 'torc_finding{job="torc", instance="node-1:9081", kind="zone-missing"}', values: '0x4 1x20'}
      - {series: 'torc_log_lines_dropped_total{job="torc", instance="node-1:9081", log="audit"}', values: '0x4 3x20'}
      - {series: 'torc_log_lines_dropped_total{job="torc", instance="node-1:9081", log="general"}', values: '0+100x24'}
    alert_rule_test:
      - {eval_time: 4m, alertname: TorcDiskStalled, exp_alerts: []}
      - eval_time: 7m
        alertname: TorcDiskStalled
        exp_alerts:
          - exp_labels: {instance: "node-1:9081", job: torc, kind: disk-stalled, severity: page}
            exp_annotations:
              summary: "the disk of node-1:9081 does not complete writes"
              description: "The node is not ready and counts toward no write quorum. Check its volume and kernel log, and stop no other node meanwhile."
              runbook: "docs/runbook.md#torcdiskstalled"
      - {eval_time: 7m, alertname: TorcDiskSlow, exp_alerts: []}
      - eval_time: 16m
        alertname: TorcDiskSlow
        exp_alerts:
          - exp_labels: {instance: "node-1:9081", job: torc, kind: disk-slow, severity: ticket}
            exp_annotations:
              summary: "the disk of node-1:9081 is much slower than those of the other nodes"
              description: "Requests wait for it once another replica is down. Check its volume."
              runbook: "docs/runbook.md#torcdiskslow"
      - {eval_time: 4m, alertname: TorcPeerUnreachable, exp_alerts: []}
      - eval_time: 7m
        alertname: TorcPeerUnreachable
        exp_alerts:
          - exp_labels: {instance: "node-1:9081", job: torc, kind: peer-unreachable, severity: page}
            exp_annotations:
              summary: "node-1:9081 cannot reach a live member"
              description: "`torc status` names the link. Check routes and firewalls for the peer port (UDP) in both directions."
              runbook: "docs/runbook.md#torcpeerunreachable"
      - {eval_time: 4m, alertname: TorcLogStalled, exp_alerts: []}
      - eval_time: 7m
        alertname: TorcLogStalled
        exp_alerts:
          - exp_labels: {instance: "node-1:9081", job: torc, kind: log-stalled, severity: ticket}
            exp_annotations:
              summary: "node-1:9081 cannot write its log"
              description: "The node keeps serving, but drops lines when its queue is full. Check the reader of its standard error."
              runbook: "docs/runbook.md#torclogstalled"
      - {eval_time: 4m, alertname: TorcAuditLinesDropped, exp_alerts: []}
      - eval_time: 7m
        alertname: TorcAuditLinesDropped
        exp_alerts:
          - exp_labels: {instance: "node-1:9081", job: torc, log: audit, severity: ticket}
            exp_annotations:
              summary: "the audit log of node-1:9081 has a gap"
              description: "Admin requests or denials were not recorded. Restore the log's reader, then review tokens, buckets and members."
              runbook: "docs/runbook.md#torcauditlinesdropped"
      - {eval_time: 4m, alertname: TorcZoneMissing, exp_alerts: []}
      - eval_time: 16m
        alertname: TorcZoneMissing
        exp_alerts:
          - exp_labels: {job: torc, severity: ticket}
            exp_annotations:
              summary: "only some members have a zone"
              description: "A node without a zone can get a replica of every key. `torc status` names it; move it with `torc ring rezone`."
              runbook: "docs/runbook.md#torczonemissing"
  - name: nothing that was deleted is collected, because a node is away
    interval: 1m
    input_series:
      - {series: 'torc_floor_age_seconds{job="torc", instance="node-1:9081"}', values: '0x10 0+60x600'}
    alert_rule_test:
      - {eval_time: 400m, alertname: TorcFloorFrozen, exp_alerts: []}
      - eval_time: 411m
        alertname: TorcFloorFrozen
        exp_alerts:
          - exp_labels: {instance: "node-1:9081", job: torc, severity: ticket}
            exp_annotations:
              summary: "tombstone collection on node-1:9081 is 6h 40m 0s overdue"
              description: "The only effect is wasted disk space. Tombstones are collected only while their replicas and fallback replicas are alive, in sync, and free of hints that counted toward a sloppy quorum. Replace or remove any node that is permanently down (docs/guides/ring.md)."
              runbook: "docs/runbook.md#torcfloorfrozen"
  - name: a node runs but does not serve
    interval: 15s
    input_series:
      - {series: 'torc_ready{job="torc", instance="node-1:9081"}', values: '1x20 0x20'}
    alert_rule_test:
      - {eval_time: 6m30s, alertname: TorcNodeNotReady, exp_alerts: []}
      - eval_time: 7m15s
        alertname: TorcNodeNotReady
        exp_alerts:
          - exp_labels: {instance: "node-1:9081", job: torc, severity: ticket}
            exp_annotations:
              summary: "node-1:9081 is running but not ready"
              description: "GET /health/ready on the node gives the reason."
              runbook: "docs/runbook.md#torcnodenotready"
  - name: one request in ten finds no quorum
    interval: 15s
    input_series:
      - {series: 'torc_coordinator_ops_total{job="torc", instance="node-1:9081", op="get", consistency="2", outcome="ok"}', values: '0+90x60'}
      - {series: 'torc_coordinator_ops_total{job="torc", instance="node-1:9081", op="get", consistency="2", outcome="unavailable"}', values: '0x20 0+10x40'}
    alert_rule_test:
      - {eval_time: 5m, alertname: TorcQuorumFailures, exp_alerts: []}
      - eval_time: 14m
        alertname: TorcQuorumFailures
        exp_alerts:
          - exp_labels: {job: torc, severity: page}
            exp_annotations:
              summary: "10% of requests fail to reach a quorum"
              description: "Clients get 503. Check the Cluster dashboard for nodes that are down, slow or partitioned."
              runbook: "docs/runbook.md#torcquorumfailures"
  - name: one request in ten finds no quorum, with one scrape a minute
    interval: 1m
    input_series:
      - {series: 'torc_coordinator_ops_total{job="torc", instance="node-1:9081", op="get", consistency="2", outcome="ok"}', values: '0+90x15'}
      - {series: 'torc_coordinator_ops_total{job="torc", instance="node-1:9081", op="get", consistency="2", outcome="unavailable"}', values: '0x5 0+10x10'}
    alert_rule_test:
      - {eval_time: 5m, alertname: TorcQuorumFailures, exp_alerts: []}
      - eval_time: 14m30s
        alertname: TorcQuorumFailures
        exp_alerts:
          - exp_labels: {job: torc, severity: page}
            exp_annotations:
              summary: "10% of requests fail to reach a quorum"
              description: "Clients get 503. Check the Cluster dashboard for nodes that are down, slow or partitioned."
              runbook: "docs/runbook.md#torcquorumfailures"
  - name: a short burst of failures pages nobody
    interval: 15s
    input_series:
      - {series: 'torc_coordinator_ops_total{job="torc", instance="node-1:9081", op="get", consistency="2", outcome="ok"}', values: '0+90x60'}
      - {series: 'torc_coordinator_ops_total{job="torc", instance="node-1:9081", op="get", consistency="2", outcome="unavailable"}', values: '0x20 90x40'}
    alert_rule_test:
      - {eval_time: 7m, alertname: TorcQuorumFailures, exp_alerts: []}
      - {eval_time: 8m, alertname: TorcQuorumFailures, exp_alerts: []}
  - name: hints pile up for a node
    interval: 15s
    input_series:
      - {series: 'torc_hints_waiting{job="torc", instance="node-1:9081", target="node-3"}', values: '0x8 0+10x120'}
    alert_rule_test:
      - {eval_time: 15m, alertname: TorcHintsGrowing, exp_alerts: []}
      - eval_time: 28m
        alertname: TorcHintsGrowing
        exp_alerts:
          - exp_labels: {job: torc, target: node-3, severity: ticket}
            exp_annotations:
              summary: "hint backlog for node-3 is growing: 1030 pending"
              description: "The node is down, or too slow to receive the writes that it missed. Hints older than hints.age or beyond hints.bytes_per_target are dropped, and repair must then restore those writes."
              runbook: "docs/runbook.md#torchintsgrowing"
  - name: the first drop of a reason counts
    interval: 15s
    input_series:
      - {series: 'torc_hints_dropped_total{job="torc", instance="node-1:9081", reason="bytes"}', values: '_x20 7x100'}
      - {series: 'torc_hints_dropped_total{job="torc", instance="node-1:9081", reason="region"}', values: '_x20 7+1x100'}
    alert_rule_test:
      - {eval_time: 4m, alertname: TorcHintsDropped, exp_alerts: []}
      - eval_time: 6m
        alertname: TorcHintsDropped
        exp_alerts:
          - exp_labels: {job: torc, reason: bytes, severity: ticket}
            exp_annotations:
              summary: "hints were dropped: bytes"
              description: "No acknowledged write is lost, but the node that was down lacks some writes until read repair or anti-entropy restores them."
              runbook: "docs/runbook.md#torchintsdropped"
  - name: the disk is full
    interval: 15s
    input_series:
      - {series: 'torc_disk_full{job="torc", instance="node-1:9081"}', values: '0x8 1x20'}
    alert_rule_test:
      - {eval_time: 1m45s, alertname: TorcDiskFull, exp_alerts: []}
      - eval_time: 2m15s
        alertname: TorcDiskFull
        exp_alerts:
          - exp_labels: {instance: "node-1:9081", job: torc, severity: page}
            exp_annotations:
              summary: "node-1:9081 refuses writes: its disk is full"
              description: "Reads are still served. Enlarge the disk, delete data (`torc bucket list`, `torc bucket delete NAME`), or run `torc compact` on that node. Expired values are freed after a few minutes (plus queue.lifetime with a queue), if a majority of the members is up. Writes resume automatically once free space exceeds storage.reserve."
              runbook: "docs/runbook.md#torcdiskfull"
  - name: the disk loses a gigabyte an hour
    interval: 15s
    input_series:
      - {series: 'torc_disk_free_bytes{job="torc", instance="node-1:9081"}', values: '21474836480-4473924x1700'}
      - {series: 'torc_disk_free_bytes{job="torc", instance="node-2:9081"}', values: '21474836480x1700'}
    alert_rule_test:
      - {eval_time: 20m, alertname: TorcDiskFilling, exp_alerts: []}
      - eval_time: 6h30m
        alertname: TorcDiskFilling
        exp_alerts:
          - exp_labels: {instance: "node-1:9081", job: torc, severity: ticket}
            exp_annotations:
              summary: "the disk of node-1:9081 will be full within a day"
              description: "13.5GiB are free. The prediction assumes the same growth rate as in the last 6 hours."
              runbook: "docs/runbook.md#torcdiskfilling"
  - name: clocks are 90 s apart
    interval: 15s
    input_series:
      - {series: 'torc_clock_drift_seconds{job="torc", instance="node-1:9081", peer="node-2"}', values: '0.01x8 -90x20'}
      - {series: 'torc_clock_drift_seconds{job="torc", instance="node-1:9081", peer="node-3"}', values: '0.02x28'}
    alert_rule_test:
      - {eval_time: 3m45s, alertname: TorcClockDrift, exp_alerts: []}
      - eval_time: 4m30s
        alertname: TorcClockDrift
        exp_alerts:
          - exp_labels: {instance: "node-1:9081", job: torc, peer: node-2, severity: ticket}
            exp_annotations:
              summary: "the clocks of node-1:9081 and node-2 are 1m 30s apart"
              description: "The write with the later timestamp wins, so clock skew can let an older write win. Beyond clock.drift_max, a node refuses new writes. Check NTP."
              runbook: "docs/runbook.md#torcclockdrift"
  - name: a clock is outside the drift
    interval: 15s
    input_series:
      - {series: 'torc_clock_trusted{job="torc", instance="node-1:9081"}', values: '1x8 0x20'}
    alert_rule_test:
      - {eval_time: 3m45s, alertname: TorcClockUntrusted, exp_alerts: []}
      - eval_time: 4m30s
        alertname: TorcClockUntrusted
        exp_alerts:
          - exp_labels: {instance: "node-1:9081", job: torc, severity: page}
            exp_annotations:
              summary: "node-1:9081 refuses new writes: its clock exceeds the allowed drift"
              description: "Check NTP on that node, and correct the clock with `chronyc makestep`."
              runbook: "docs/runbook.md#torcclockuntrusted"
  - name: a certificate ends
    interval: 1m
    input_series:
      - {series: 'torc_certificate_seconds_left{job="torc", instance="node-1:9081"}', values: '1209660-60x30'}
    alert_rule_test:
      - {eval_time: 11m, alertname: TorcCertificateExpires, exp_alerts: []}
      - eval_time: 12m
        alertname: TorcCertificateExpires
        exp_alerts:
          - exp_labels: {instance: "node-1:9081", job: torc, severity: ticket}
            exp_annotations:
              summary: "the certificate of node-1:9081 expires in 13d 23h 49m 0s"
              description: "`torc status` tells whether it is the peer certificate (renew it with `torc pki issue NAME`) or the HTTPS certificate (replace the files of --tls-cert and --tls-key). No restart is needed."
              runbook: "docs/runbook.md#torccertificateexpires"
  - name: only the HTTPS certificate ends
    interval: 1m
    input_series:
      - {series: 'torc_certificate_seconds_left{job="torc", instance="node-1:9081"}', values: '60000000-60x30'}
      - {series: 'torc_https_certificate_seconds_left{job="torc", instance="node-1:9081"}', values: '1209660-60x30'}
    alert_rule_test:
      - eval_time: 12m
        alertname: TorcCertificateExpires
        exp_alerts:
          - exp_labels: {instance: "node-1:9081", job: torc, severity: ticket}
            exp_annotations:
              summary: "the certificate of node-1:9081 expires in 13d 23h 49m 0s"
              description: "`torc status` tells whether it is the peer certificate (renew it with `torc pki issue NAME`) or the HTTPS certificate (replace the files of --tls-cert and --tls-key). No restart is needed."
              runbook: "docs/runbook.md#torccertificateexpires"
  - name: a node reports clock-ahead
    interval: 1m
    input_series:
      - {series: 'torc_finding{job="torc", instance="node-1:9081", kind="clock-ahead"}', values: '0 1x15'}
    alert_rule_test:
      - {eval_time: 1m, alertname: TorcClockAhead, exp_alerts: []}
      - eval_time: 2m
        alertname: TorcClockAhead
        exp_alerts:
          - exp_labels: {instance: "node-1:9081", job: torc, kind: clock-ahead, severity: page}
            exp_annotations:
              summary: "node-1:9081 has issued timestamps far ahead of its clock"
              description: "Correct all clocks. If an upgrade is pending, run `torc upgrade finalize --yes`."
              runbook: "docs/runbook.md#torcclockahead"
  - name: a node reports writes-refused
    interval: 1m
    input_series:
      - {series: 'torc_finding{job="torc", instance="node-1:9081", kind="writes-refused"}', values: '0 1x15'}
    alert_rule_test:
      - {eval_time: 1m, alertname: TorcWritesRefused, exp_alerts: []}
      - eval_time: 2m
        alertname: TorcWritesRefused
        exp_alerts:
          - exp_labels: {instance: "node-1:9081", job: torc, kind: writes-refused, severity: page}
            exp_annotations:
              summary: "node-1:9081 cannot coordinate writes"
              description: "`torc status` gives the reason and the remedy."
              runbook: "docs/runbook.md#torcwritesrefused"
  - name: a node reports memory-exhausted
    interval: 1m
    input_series:
      - {series: 'torc_finding{job="torc", instance="node-1:9081", kind="memory-exhausted"}', values: '0 1x15'}
    alert_rule_test:
      - {eval_time: 1m, alertname: TorcMemoryExhausted, exp_alerts: []}
      - eval_time: 2m
        alertname: TorcMemoryExhausted
        exp_alerts:
          - exp_labels: {instance: "node-1:9081", job: torc, kind: memory-exhausted, severity: ticket}
            exp_annotations:
              summary: "node-1:9081 refuses large values for lack of memory"
              description: "Restart it with a higher TORC_LIMITS_BODIES, or a lower TORC_LIMITS_BODY_TIMEOUT."
              runbook: "docs/runbook.md#torcmemoryexhausted"
  - name: the last admin token expires
    interval: 1m
    input_series:
      - {series: 'torc_finding{job="torc", instance="node-1:9081", kind="admin-token-expiring"}', values: '0 1x15'}
    alert_rule_test:
      - {eval_time: 1m, alertname: TorcAdminTokenExpires, exp_alerts: []}
      - eval_time: 2m
        alertname: TorcAdminTokenExpires
        exp_alerts:
          - exp_labels: {job: torc, severity: ticket}
            exp_annotations:
              summary: "the last admin token expires within 30 days, or has expired"
              description: "Run `torc token create NAME --role admin`. If it has expired, restart one node with a new secret in `--admin-token-file FILE`."
              runbook: "docs/runbook.md#torcadmintokenexpires"
  - name: a bucket nears its quota
    interval: 1m
    input_series:
      - {series: 'torc_bucket_used_bytes{job="torc", instance="node-1:9081", bucket="b"}', values: '80 95x15'}
      - {series: 'torc_bucket_quota_bytes{job="torc", instance="node-1:9081", bucket="b"}', values: '100x16'}
    alert_rule_test:
      - {eval_time: 1m, alertname: TorcQuotaNearlyFull, exp_alerts: []}
      - eval_time: 2m
        alertname: TorcQuotaNearlyFull
        exp_alerts:
          - exp_labels: {bucket: b, job: torc, severity: ticket}
            exp_annotations:
              summary: "bucket b uses 95% of its quota"
              description: "At 100 % it refuses writes that add data. Delete keys, or run `torc bucket update NAME --quota SIZE`."
              runbook: "docs/runbook.md#torcquotanearlyfull"
  - name: a node reports intents-stuck
    interval: 1m
    input_series:
      - {series: 'torc_finding{job="torc", instance="node-1:9081", kind="intents-stuck"}', values: '0 1x15'}
      - {series: 'torc_finding{job="torc", instance="node-2:9081", kind="intents-stuck"}', values: '0 1x15'}
      - {series: 'torc_ready{job="torc", instance="node-2:9081"}', values: '0 0x15'}
    alert_rule_test:
      - {eval_time: 1m, alertname: TorcIntentsStuck, exp_alerts: []}
      - eval_time: 2m
        alertname: TorcIntentsStuck
        exp_alerts:
          - exp_labels: {instance: "node-1:9081", job: torc, kind: intents-stuck, severity: ticket}
            exp_annotations:
              summary: "node-1:9081 cannot finish transactions, so their keys stay locked"
              description: "`torc status` names the keys. Restore a majority of their replicas."
              runbook: "docs/runbook.md#torcintentsstuck"
  - name: a node reports majority-lost
    interval: 1m
    input_series:
      - {series: 'torc_finding{job="torc", instance="node-1:9081", kind="majority-lost"}', values: '0 1x15'}
    alert_rule_test:
      - {eval_time: 1m, alertname: TorcMajorityLost, exp_alerts: []}
      - eval_time: 2m
        alertname: TorcMajorityLost
        exp_alerts:
          - exp_labels: {instance: "node-1:9081", job: torc, kind: majority-lost, severity: page}
            exp_annotations:
              summary: "node-1:9081 cannot reach a majority"
              description: "Start the missing members. If they are permanently lost, run `torc ring recover --keep NODE[,NODE...] --unsafe`."
              runbook: "docs/runbook.md#torcmajoritylost"
  - name: a node reports identity-conflict
    interval: 1m
    input_series:
      - {series: 'torc_finding{job="torc", instance="node-1:9081", kind="identity-conflict"}', values: '0 1x15'}
    alert_rule_test:
      - {eval_time: 0m, alertname: TorcIdentityConflict, exp_alerts: []}
      - eval_time: 1m
        alertname: TorcIdentityConflict
        exp_alerts:
          - exp_labels: {instance: "node-1:9081", job: torc, kind: identity-conflict, severity: ticket}
            exp_annotations:
              summary: "node-1:9081 has detected a cloned or wiped node"
              description: "`torc status` names the node. Delete a cloned data directory; start a wiped node with `--join ADDRESS --replace NAME`."
              runbook: "docs/runbook.md#torcidentityconflict"
  - name: a node reports certificate-expired
    interval: 1m
    input_series:
      - {series: 'torc_finding{job="torc", instance="node-1:9081", kind="certificate-expired"}', values: '0 1x15'}
    alert_rule_test:
      - {eval_time: 1m, alertname: TorcCertificateUnusable, exp_alerts: []}
      - eval_time: 2m
        alertname: TorcCertificateUnusable
        exp_alerts:
          - exp_labels: {instance: "node-1:9081", job: torc, kind: certificate-expired, severity: page}
            exp_annotations:
              summary: "node-1:9081 has an expired or invalid certificate"
              description: "`torc status` tells whether it is the peer certificate (renew it with `torc pki issue NAME`) or the HTTPS certificate (replace the files of --tls-cert and --tls-key). No restart is needed."
              runbook: "docs/runbook.md#torccertificateunusable"
  - name: a node reports peer-refused
    interval: 1m
    input_series:
      - {series: 'torc_finding{job="torc", instance="node-1:9081", kind="peer-refused"}', values: '0 1x15'}
    alert_rule_test:
      - {eval_time: 2m, alertname: TorcPeerRefused, exp_alerts: []}
      - eval_time: 3m
        alertname: TorcPeerRefused
        exp_alerts:
          - exp_labels: {instance: "node-1:9081", job: torc, kind: peer-refused, severity: ticket}
            exp_annotations:
              summary: "node-1:9081 and another member refuse each other"
              description: "`torc status` gives the reason and the remedy."
              runbook: "docs/runbook.md#torcpeerrefused"
  - name: a node reports address-not-recorded
    interval: 1m
    input_series:
      - {series: 'torc_finding{job="torc", instance="node-1:9081", kind="address-not-recorded"}', values: '0 1x15'}
    alert_rule_test:
      - {eval_time: 10m, alertname: TorcAddressNotRecorded, exp_alerts: []}
      - eval_time: 11m
        alertname: TorcAddressNotRecorded
        exp_alerts:
          - exp_labels: {instance: "node-1:9081", job: torc, kind: address-not-recorded, severity: ticket}
            exp_annotations:
              summary: "node-1:9081 runs at addresses that the ring does not list"
              description: "Recording them needs a majority and `torc upgrade finalize --yes`."
              runbook: "docs/runbook.md#torcaddressnotrecorded"
  - name: one node stays behind
    interval: 15s
    input_series:
      - {series: 'torc_config_version{job="torc", instance="node-1:9081"}', values: '4x8 5x40'}
      - {series: 'torc_config_version{job="torc", instance="node-2:9081"}', values: '4x50'}
    alert_rule_test:
      - {eval_time: 6m30s, alertname: TorcConfigDiverged, exp_alerts: []}
      - eval_time: 7m30s
        alertname: TorcConfigDiverged
        exp_alerts:
          - exp_labels: {job: torc, severity: ticket}
            exp_annotations:
              summary: "nodes have applied different config versions"
              description: "Nodes on different ring versions refuse each other's requests. A node that does not catch up is partitioned or stuck: check its log."
              runbook: "docs/runbook.md#torcconfigdiverged"
  - name: a collision
    interval: 15s
    input_series:
      - {series: 'torc_version_collisions_total{job="torc", instance="node-1:9081"}', values: '0x8 1x20'}
    alert_rule_test:
      - {eval_time: 1m45s, alertname: TorcVersionCollision, exp_alerts: []}
      - eval_time: 2m30s
        alertname: TorcVersionCollision
        exp_alerts:
          - exp_labels: {instance: "node-1:9081", job: torc, severity: page}
            exp_annotations:
              summary: "two different values have the same version on node-1:9081"
              description: "This must never happen. Check whether a data directory was copied or restored while its node kept running. Keep the logs of all nodes."
              runbook: "docs/runbook.md#torcversioncollision"
  - name: corrupt data blocks writes
    interval: 15s
    input_series:
      - {series: 'torc_rocksdb_corrupt{job="torc", instance="node-1:9081"}', values: '0x8 1x40'}
    alert_rule_test:
      - {eval_time: 6m45s, alertname: TorcStoreCorrupt, exp_alerts: []}
      - eval_time: 7m30s
        alertname: TorcStoreCorrupt
        exp_alerts:
          - exp_labels: {instance: "node-1:9081", job: torc, severity: page}
            exp_annotations:
              summary: "node-1:9081 has damaged files, and has not healed them"
              description: "`torc status` says what it waits for."
              runbook: "docs/runbook.md#torcstorecorrupt"
  - name: damaged files do not heal
    interval: 15s
    input_series:
      - {series: 'torc_finding{job="torc", instance="node-1:9081", kind="store-damaged"}', values: '0x8 1x40'}
    alert_rule_test:
      - {eval_time: 6m45s, alertname: TorcStoreCorrupt, exp_alerts: []}
      - eval_time: 7m30s
        alertname: TorcStoreCorrupt
        exp_alerts:
          - exp_labels: {instance: "node-1:9081", job: torc, severity: page}
            exp_annotations:
              summary: "node-1:9081 has damaged files, and has not healed them"
              description: "`torc status` says what it waits for."
              runbook: "docs/runbook.md#torcstorecorrupt"
  - name: damaged files have healed
    interval: 15s
    input_series:
      - {series: 'torc_finding{job="torc", instance="node-1:9081", kind="store-healed"}', values: '0x8 1x40'}
    alert_rule_test:
      - {eval_time: 1m45s, alertname: TorcStoreHealed, exp_alerts: []}
      - eval_time: 2m30s
        alertname: TorcStoreHealed
        exp_alerts:
          - exp_labels: {instance: "node-1:9081", job: torc, kind: store-healed, severity: ticket}
            exp_annotations:
              summary: "node-1:9081 has healed damaged files"
              description: "Check its disk and its memory."
              runbook: "docs/runbook.md#torcstorehealed"
  - name: all replicas have lost keys
    interval: 15s
    input_series:
      - {series: 'torc_finding{job="torc", instance="node-1:9081", kind="data-lost"}', values: '0x8 1x40'}
    alert_rule_test:
      - {eval_time: 1m45s, alertname: TorcDataLost, exp_alerts: []}
      - eval_time: 2m30s
        alertname: TorcDataLost
        exp_alerts:
          - exp_labels: {job: torc, severity: page}
            exp_annotations:
              summary: "every replica has lost some keys to damaged files"
              description: "`torc status` names the partitions. Run `torc repair --accept-loss`, and restore with `--only-missing`."
              runbook: "docs/runbook.md#torcdatalost"
  - name: a disk cannot be read
    interval: 15s
    input_series:
      - {series: 'torc_finding{job="torc", instance="node-1:9081", kind="disk-unreadable"}', values: '0x8 1x40'}
    alert_rule_test:
      - {eval_time: 2m15s, alertname: TorcDiskUnreadable, exp_alerts: []}
      - eval_time: 3m
        alertname: TorcDiskUnreadable
        exp_alerts:
          - exp_labels: {instance: "node-1:9081", job: torc, kind: disk-unreadable, severity: page}
            exp_annotations:
              summary: "node-1:9081 cannot read its disk"
              description: "The node counts as down. Check its volume and kernel log, and stop no other node meanwhile."
              runbook: "docs/runbook.md#torcdiskunreadable"
  - name: writes are held back
    interval: 15s
    input_series:
      - {series: 'torc_rocksdb_stalled{job="torc", instance="node-1:9081"}', values: '0x8 1x40'}
    alert_rule_test:
      - {eval_time: 6m45s, alertname: TorcWritesStalled, exp_alerts: []}
      - eval_time: 7m30s
        alertname: TorcWritesStalled
        exp_alerts:
          - exp_labels: {instance: "node-1:9081", job: torc, severity: ticket}
            exp_annotations:
              summary: "RocksDB is stalling writes on node-1:9081"
              description: "Flushes or compactions cannot keep up with the write rate: the disk is too slow for the load."
              runbook: "docs/runbook.md#torcwritesstalled"
  - name: half of the puts take longer than 400 ms
    interval: 15s
    input_series:
      - {series: 'torc_coordinator_seconds_bucket{job="torc", instance="node-1:9081", op="put", le="0.4"}', values: '0+50x100'}
      - {series: 'torc_coordinator_seconds_bucket{job="torc", instance="node-1:9081", op="put", le="0.8"}', values: '0+100x100'}
      - {series: 'torc_coordinator_seconds_bucket{job="torc", instance="node-1:9081", op="put", le="+Inf"}', values: '0+100x100'}
    alert_rule_test:
      - {eval_time: 9m, alertname: TorcSlow, exp_alerts: []}
      - eval_time: 12m
        alertname: TorcSlow
        exp_alerts:
          - exp_labels: {job: torc, op: put, severity: ticket}
            exp_annotations:
              summary: "p99 latency of put is 792ms"
              description: "The Latency dashboard shows whether the disk, the network or the node itself is slow."
              runbook: "docs/runbook.md#torcslow"
  - name: requests are refused early
    interval: 15s
    input_series:
      - {series: 'torc_shed_total{job="torc", instance="node-1:9081", reason="requests"}', values: '0+150x60'}
      # What is not sent to a dead member is no request.
      - {series: 'torc_shed_total{job="torc", instance="node-1:9081", reason="peer_queue"}', values: '0+150x60'}
    alert_rule_test:
      - {eval_time: 5m, alertname: TorcShedding, exp_alerts: []}
      - eval_time: 6m
        alertname: TorcShedding
        exp_alerts:
          - exp_labels: {job: torc, reason: requests, severity: ticket}
            exp_annotations:
              summary: "load shedding refuses 10 requests/s: requests"
              description: "The cluster is overloaded, or a limit is too low for the load. Add nodes, or raise the limit."
              runbook: "docs/runbook.md#torcshedding"
  - name: a region is cut off and falls behind
    interval: 15s
    input_series:
      - {series: 'torc_region_nodes{job="torc", instance="node-1:9081", region="eu"}', values: '3x80'}
      - {series: 'torc_region_nodes{job="torc", instance="node-1:9081", region="us"}', values: '3x80'}
      # A region whose first node is still joining has no members.
      - {series: 'torc_region_nodes{job="torc", instance="node-1:9081", region="ap"}', values: '0x80'}
      - {series: 'torc_region_nodes_live{job="torc", instance="node-1:9081", region="eu"}', values: '2x80'}
      - {series: 'torc_region_nodes_live{job="torc", instance="node-1:9081", region="us"}', values: '3x20 0x60'}
      - {series: 'torc_region_nodes_live{job="torc", instance="node-1:9081", region="ap"}', values: '0x80'}
      - {series: 'torc_region_lag_seconds{job="torc", instance="node-1:9081", region="eu"}', values: '1x80'}
      - {series: 'torc_region_lag_seconds{job="torc", instance="node-1:9081", region="us"}', values: '0x20 15+15x60'}
    alert_rule_test:
      - {eval_time: 6m, alertname: TorcRegionUnreachable, exp_alerts: []}
      - eval_time: 6m15s
        alertname: TorcRegionUnreachable
        exp_alerts:
          - exp_labels: {job: torc, region: us, severity: page}
            exp_annotations:
              summary: "region us is unreachable"
              description: "Requests with `local` continue in each region that runs. Check the network between the regions, and that region's nodes."
              runbook: "docs/runbook.md#torcregionunreachable"
      - {eval_time: 15m, alertname: TorcRegionLag, exp_alerts: []}
      - eval_time: 16m
        alertname: TorcRegionLag
        exp_alerts:
          - exp_labels: {job: torc, region: us, severity: ticket}
            exp_annotations:
              summary: "region us is 11m 0s behind"
              description: "Its `local` reads may miss writes of other regions, and losing those regions would lose the writes."
              runbook: "docs/runbook.md#torcregionlag"
  - name: two nodes together send a region more than its link should carry
    interval: 1m
    input_series:
      - {series: 'torc_wan_bytes_total{job="torc", instance="node-1:9081", direction="out", region="us"}', values: '0+360000000x60'}
      - {series: 'torc_wan_bytes_total{job="torc", instance="node-2:9081", direction="out", region="us"}', values: '0+360000000x60'}
      - {series: 'torc_wan_bytes_total{job="torc", instance="node-1:9081", direction="in", region="ap"}', values: '0+900000000x60'}
    alert_rule_test:
      - {eval_time: 30m, alertname: TorcWanTrafficHigh, exp_alerts: []}
      - eval_time: 45m
        alertname: TorcWanTrafficHigh
        exp_alerts:
          - exp_labels: {job: torc, region: us, severity: ticket}
            exp_annotations:
              summary: "region us receives 12MB/s from other regions"
              description: "This is expected while a region fills or catches up. Otherwise look for large writes, and for reads with `quorum` or `each`."
              runbook: "docs/runbook.md#torcwantraffichigh"

  - name: Redis commands are slow
    interval: 1m
    input_series:
      - {series: 'torc_resp_seconds_bucket{job="torc", instance="node-1:9081", op="redis_write", le="0.4"}', values: '0+50x15'}
      - {series: 'torc_resp_seconds_bucket{job="torc", instance="node-1:9081", op="redis_write", le="0.8"}', values: '0+100x15'}
      - {series: 'torc_resp_seconds_bucket{job="torc", instance="node-1:9081", op="redis_write", le="+Inf"}', values: '0+100x15'}
    alert_rule_test:
      - {eval_time: 1m, alertname: TorcSlow, exp_alerts: []}
      - eval_time: 14m
        alertname: TorcSlow
        exp_alerts:
          - exp_labels: {job: torc, op: redis_write, severity: ticket}
            exp_annotations:
              summary: "p99 latency of redis_write is 792ms"
              description: "The Latency dashboard shows whether the disk, the network or the node itself is slow."
              runbook: "docs/runbook.md#torcslow"

  - name: every node is down
    interval: 1m
    input_series:
      - {series: 'up{job="torc", instance="node-1:9081"}', values: '1 0x15'}
    alert_rule_test:
      - {eval_time: 1m, alertname: TorcClusterDown, exp_alerts: []}
      - eval_time: 14m
        alertname: TorcClusterDown
        exp_alerts:
          - exp_labels: {job: torc, severity: page}
            exp_annotations:
              summary: "no node can be scraped"
              description: "Either every node is down, or Prometheus cannot reach their admin listeners and no other alert works."
              runbook: "docs/runbook.md#torcclusterdown"

  - name: every pod is gone
    interval: 1m
    input_series:
      - {series: 'up{job="torc", instance="node-1:9081"}', values: '1 stale'}
    alert_rule_test:
      - {eval_time: 1m, alertname: TorcClusterDown, exp_alerts: []}
      - eval_time: 14m
        alertname: TorcClusterDown
        exp_alerts:
          - exp_labels: {job: torc, severity: page}
            exp_annotations:
              summary: "no node can be scraped"
              description: "Either every node is down, or Prometheus cannot reach their admin listeners and no other alert works."
              runbook: "docs/runbook.md#torcclusterdown"

  - name: a zone is cut off
    interval: 1m
    input_series:
      - {series: 'torc_nodes{job="torc", instance="node-1:9081"}', values: '6x15'}
      - {series: 'torc_nodes_live{job="torc", instance="node-1:9081"}', values: '6 4x15'}
      - {series: 'torc_ready{job="torc", instance="node-1:9081"}', values: '1 1x15'}
      - {series: 'torc_quorum_lost{job="torc", instance="node-1:9081"}', values: '0 0x15'}
      - {series: 'torc_nodes{job="torc", instance="node-2:9081"}', values: '6x15'}
      - {series: 'torc_nodes_live{job="torc", instance="node-2:9081"}', values: '6 2x15'}
      - {series: 'torc_ready{job="torc", instance="node-2:9081"}', values: '1 0x15'}
      - {series: 'torc_quorum_lost{job="torc", instance="node-2:9081"}', values: '0 1x15'}
      - {series: 'torc_finding{job="torc", instance="node-2:9081", kind="majority-lost"}', values: '0 1x15'}
    alert_rule_test:
      - {eval_time: 14m, alertname: TorcQuorumInDanger, exp_alerts: []}
      - {eval_time: 14m, alertname: TorcMajorityLost, exp_alerts: []}

  - name: only one region lacks its quorum
    interval: 1m
    input_series:
      - {series: 'torc_nodes{job="torc", instance="node-1:9081"}', values: '6x15'}
      - {series: 'torc_nodes_live{job="torc", instance="node-1:9081"}', values: '6 4x15'}
      - {series: 'torc_ready{job="torc", instance="node-1:9081"}', values: '1 1x15'}
      - {series: 'torc_quorum_lost{job="torc", instance="node-1:9081"}', values: '0 0x15'}
      - {series: 'torc_nodes{job="torc", instance="node-2:9081"}', values: '6x15'}
      - {series: 'torc_nodes_live{job="torc", instance="node-2:9081"}', values: '6 4x15'}
      - {series: 'torc_ready{job="torc", instance="node-2:9081"}', values: '1 1x15'}
      - {series: 'torc_quorum_lost{job="torc", instance="node-2:9081"}', values: '0 1x15'}
    alert_rule_test:
      - {eval_time: 1m, alertname: TorcQuorumInDanger, exp_alerts: []}
      - eval_time: 14m
        alertname: TorcQuorumInDanger
        exp_alerts:
          - exp_labels: {job: torc, severity: page}
            exp_annotations:
              summary: "some keys have too few live replicas for a quorum"
              description: "Requests for them fail. `torc status` names the bucket and the members that are down."
              runbook: "docs/runbook.md#torcquorumindanger"

  - name: a bucket has lost its region
    interval: 1m
    input_series:
      - {series: 'torc_finding{job="torc", instance="node-1:9081", kind="bucket-lost"}', values: '0 1x15'}
    alert_rule_test:
      - {eval_time: 1m, alertname: TorcBucketLost, exp_alerts: []}
      - eval_time: 14m
        alertname: TorcBucketLost
        exp_alerts:
          - exp_labels: {job: torc, severity: ticket}
            exp_annotations:
              summary: "a bucket is empty and read-only, as after the loss of its region"
              description: "`torc status` names it. Restore it from a backup, make it writable, or delete it."
              runbook: "docs/runbook.md#torcbucketlost"

  - name: a collection is damaged
    interval: 1m
    input_series:
      - {series: 'torc_finding{job="torc", instance="node-1:9081", kind="collection-damaged"}', values: '0 1x15'}
    alert_rule_test:
      - {eval_time: 1m, alertname: TorcCollectionDamaged, exp_alerts: []}
      - eval_time: 14m
        alertname: TorcCollectionDamaged
        exp_alerts:
          - exp_labels: {job: torc, severity: ticket}
            exp_annotations:
              summary: "a collection has lost pages"
              description: "`torc status` names it. Restore it with `--only-missing`, or delete it."
              runbook: "docs/runbook.md#torccollectiondamaged"
