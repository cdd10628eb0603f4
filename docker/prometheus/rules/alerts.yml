# What somebody should look at. `page`: now, clients are or will be hurt. `ticket`: in working hours.
groups:
  - name: torc-alerts
    rules:
      - alert: TorcNodeDown
        # On Kubernetes a pod that is gone is no target any more; then only the other nodes miss it.
        expr: up{job="torc"} == 0 or on (job) job:torc_nodes_dead:max > 0
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "{{ if $labels.instance }}{{ $labels.instance }} is down{{ else }}members marked down: {{ $value }}{{ end }}"
          description: "With n = 3, clients are not affected by one node that is down. Restart it; it rejoins from its data directory. If the disk is lost, replace the node."
          runbook: "docs/runbook.md#torcnodedown"

      - alert: TorcClusterDown
        expr: max by (job) (up{job="torc"}) == 0 or absent(up{job="torc"})
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "no node can be scraped"
          description: "Either every node is down, or Prometheus cannot reach their admin listeners and no other alert works."
          runbook: "docs/runbook.md#torcclusterdown"

      - alert: TorcQuorumInDanger
        expr: job:torc_quorum_lost:max == 1
        for: 30s
        labels: {severity: page}
        annotations:
          summary: "some keys have too few live replicas for a quorum"
          description: "Requests for them fail. `torc status` names the bucket and the members that are down."
          runbook: "docs/runbook.md#torcquorumindanger"

      - alert: TorcNodeNotReady
        expr: torc_ready == 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} is running but not ready"
          description: "GET /health/ready on the node gives the reason."
          runbook: "docs/runbook.md#torcnodenotready"

      - alert: TorcDiskStalled
        expr: torc_finding{kind="disk-stalled"} == 1
        for: 30s
        labels: {severity: page}
        annotations:
          summary: "the disk of {{ $labels.instance }} does not complete writes"
          description: "The node is not ready and counts toward no write quorum. Check its volume and kernel log, and stop no other node meanwhile."
          runbook: "docs/runbook.md#torcdiskstalled"

      - alert: TorcDiskUnreadable
        expr: torc_finding{kind="disk-unreadable"} == 1
        for: 30s
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} cannot read its disk"
          description: "The node counts as down. Check its volume and kernel log, and stop no other node meanwhile."
          runbook: "docs/runbook.md#torcdiskunreadable"

      - alert: TorcDiskSlow
        expr: torc_finding{kind="disk-slow"} == 1
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "the disk of {{ $labels.instance }} is much slower than those of the other nodes"
          description: "Requests wait for it once another replica is down. Check its volume."
          runbook: "docs/runbook.md#torcdiskslow"

      - alert: TorcPeerUnreachable
        expr: torc_finding{kind="peer-unreachable"} == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} cannot reach a live member"
          description: "`torc status` names the link. Check routes and firewalls for the peer port (UDP) in both directions."
          runbook: "docs/runbook.md#torcpeerunreachable"

      - alert: TorcLogStalled
        expr: torc_finding{kind="log-stalled"} == 1
        for: 30s
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} cannot write its log"
          description: "The node keeps serving, but drops lines when its queue is full. Check the reader of its standard error."
          runbook: "docs/runbook.md#torclogstalled"

      - alert: TorcAuditLinesDropped
        expr: increase(torc_log_lines_dropped_total{log="audit"}[1h]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "the audit log of {{ $labels.instance }} has a gap"
          description: "Admin requests or denials were not recorded. Restore the log's reader, then review tokens, buckets and members."
          runbook: "docs/runbook.md#torcauditlinesdropped"

      - alert: TorcZoneMissing
        expr: max by (job) (torc_finding{kind="zone-missing"}) == 1
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "only some members have a zone"
          description: "A node without a zone can get a replica of every key. `torc status` names it; move it with `torc ring rezone`."
          runbook: "docs/runbook.md#torczonemissing"

      - alert: TorcRegionUnreachable
        expr: min by (job, region) (torc_region_nodes_live) == 0 and max by (job, region) (torc_region_nodes) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "region {{ $labels.region }} is unreachable"
          description: "Requests with `local` continue in each region that runs. Check the network between the regions, and that region's nodes."
          runbook: "docs/runbook.md#torcregionunreachable"

      - alert: TorcBucketLost
        expr: max by (job) (torc_finding{kind="bucket-lost"}) == 1
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "a bucket is empty and read-only, as after the loss of its region"
          description: "`torc status` names it. Restore it from a backup, make it writable, or delete it."
          runbook: "docs/runbook.md#torcbucketlost"

      - alert: TorcCollectionDamaged
        expr: max by (job) (torc_finding{kind="collection-damaged"}) == 1
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "a collection has lost pages"
          description: "`torc status` names it. Restore it with `--only-missing`, or delete it."
          runbook: "docs/runbook.md#torccollectiondamaged"

      - alert: TorcRegionLag
        expr: max by (job, region) (torc_region_lag_seconds) > 300
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "region {{ $labels.region }} is {{ $value | humanizeDuration }} behind"
          description: "Its `local` reads may miss writes of other regions, and losing those regions would lose the writes."
          runbook: "docs/runbook.md#torcregionlag"

      - alert: TorcWanTrafficHigh
        # 80 Mbit/s. Set this to what your links carry, or to what you want to pay for.
        expr: sum by (job, region) (rate(torc_wan_bytes_total{direction="out"}[10m])) > 10e6
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: "region {{ $labels.region }} receives {{ $value | humanize }}B/s from other regions"
          description: "This is expected while a region fills or catches up. Otherwise look for large writes, and for reads with `quorum` or `each`."
          runbook: "docs/runbook.md#torcwantraffichigh"

      - alert: TorcQuorumFailures
        # The ratio alone would page after a short burst has ended. With Prometheus's default of one scrape a minute,
        # `increase` has too few samples, and the subtraction takes its place.
        expr: >-
          job:torc_quorum_failures:ratio_rate5m > 0.01
          and on (job) (
            increase(torc_coordinator_ops_total{op!="store", outcome=~"quorum|unavailable"}[1m])
            or torc_coordinator_ops_total{op!="store", outcome=~"quorum|unavailable"} - torc_coordinator_ops_total offset 1m
          ) > 0
        for: 90s
        labels: {severity: page}
        annotations:
          summary: "{{ $value | humanizePercentage }} of requests fail to reach a quorum"
          description: "Clients get 503. Check the Cluster dashboard for nodes that are down, slow or partitioned."
          runbook: "docs/runbook.md#torcquorumfailures"

      - alert: TorcHintsGrowing
        expr: job_target:torc_hints_waiting:sum > 0 and deriv(job_target:torc_hints_waiting:sum[10m]) > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "hint backlog for {{ $labels.target }} is growing: {{ $value }} pending"
          description: "The node is down, or too slow to receive the writes that it missed. Hints older than hints.age or beyond hints.bytes_per_target are dropped, and repair must then restore those writes."
          runbook: "docs/runbook.md#torchintsgrowing"

      - alert: TorcHintsDropped
        # A reason has no series before its first drop, so `increase` does not see the first ones.
        # `region` and `residency` are expected whenever another region falls behind.
        expr: >-
          sum by (job, reason) (increase(torc_hints_dropped_total{reason!~"region|residency"}[10m]) > 0
          or (torc_hints_dropped_total{reason!~"region|residency"} unless torc_hints_dropped_total offset 10m)) > 0
        labels: {severity: ticket}
        annotations:
          summary: "hints were dropped: {{ $labels.reason }}"
          description: "No acknowledged write is lost, but the node that was down lacks some writes until read repair or anti-entropy restores them."
          runbook: "docs/runbook.md#torchintsdropped"

      - alert: TorcFloorFrozen
        expr: torc_floor_age_seconds > 21600
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: "tombstone collection on {{ $labels.instance }} is {{ $value | humanizeDuration }} overdue"
          description: "The only effect is wasted disk space. Tombstones are collected only while their replicas and fallback replicas are alive, in sync, and free of hints that counted toward a sloppy quorum. Replace or remove any node that is permanently down (docs/guides/ring.md)."
          runbook: "docs/runbook.md#torcfloorfrozen"

      - alert: TorcRingChangeStuck
        # Nodes of 0.2.0 export only `torc_partitions`, which covers the bucket `default`.
        expr: >-
          (max by (job) (torc_ring_changing) > 0 or sum by (job) (torc_partitions{state="gaining"}) > 0)
          and on (job) sum by (job) (increase(torc_transfer_bytes_total[15m])) == 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "ring change has made no progress for 30 minutes"
          description: "Until it ends, moving keys need a quorum in both the old and the new ring. `torc ring follow` shows which node it is waiting for: restart that node, or abort the change with `torc ring abort`."
          runbook: "docs/runbook.md#torcringchangestuck"

      - alert: TorcDiskFull
        expr: torc_disk_full == 1
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} refuses writes: its disk is full"
          description: "Reads are still served. Enlarge the disk, delete data (`torc bucket list`, `torc bucket delete NAME`), or run `torc compact` on that node. Expired values are freed after a few minutes (plus queue.lifetime with a queue), if a majority of the members is up. Writes resume automatically once free space exceeds storage.reserve."
          runbook: "docs/runbook.md#torcdiskfull"

      - alert: TorcDiskFilling
        expr: torc_disk_free_bytes < 50 * 1024 * 1024 * 1024 and predict_linear(torc_disk_free_bytes[6h], 24 * 3600) < 0
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: "the disk of {{ $labels.instance }} will be full within a day"
          description: "{{ $value | humanize1024 }}B are free. The prediction assumes the same growth rate as in the last 6 hours."
          runbook: "docs/runbook.md#torcdiskfilling"

      - alert: TorcClockDrift
        expr: max by (job, instance, peer) (abs(torc_clock_drift_seconds)) > 1
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "the clocks of {{ $labels.instance }} and {{ $labels.peer }} are {{ $value | humanizeDuration }} apart"
          description: "The write with the later timestamp wins, so clock skew can let an older write win. Beyond clock.drift_max, a node refuses new writes. Check NTP."
          runbook: "docs/runbook.md#torcclockdrift"

      - alert: TorcClockUntrusted
        expr: torc_clock_trusted == 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} refuses new writes: its clock exceeds the allowed drift"
          description: "Check NTP on that node, and correct the clock with `chronyc makestep`."
          runbook: "docs/runbook.md#torcclockuntrusted"

      - alert: TorcCertificateExpires
        expr: torc_certificate_seconds_left < 14 * 86400 or torc_https_certificate_seconds_left < 14 * 86400
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "the certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: "`torc status` tells whether it is the peer certificate (renew it with `torc pki issue NAME`) or the HTTPS certificate (replace the files of --tls-cert and --tls-key). No restart is needed."
          runbook: "docs/runbook.md#torccertificateexpires"

      - alert: TorcClockAhead
        expr: torc_finding{kind="clock-ahead"} == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} has issued timestamps far ahead of its clock"
          description: "Correct all clocks. If an upgrade is pending, run `torc upgrade finalize --yes`."
          runbook: "docs/runbook.md#torcclockahead"

      - alert: TorcWritesRefused
        expr: torc_finding{kind="writes-refused"} == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} cannot coordinate writes"
          description: "`torc status` gives the reason and the remedy."
          runbook: "docs/runbook.md#torcwritesrefused"

      - alert: TorcMemoryExhausted
        expr: torc_finding{kind="memory-exhausted"} == 1
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} refuses large values for lack of memory"
          description: "Restart it with a higher TORC_LIMITS_BODIES, or a lower TORC_LIMITS_BODY_TIMEOUT."
          runbook: "docs/runbook.md#torcmemoryexhausted"

      - alert: TorcAdminTokenExpires
        expr: max by (job) (torc_finding{kind=~"admin-token-expiring|admin-token-expired"}) == 1
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "the last admin token expires within 30 days, or has expired"
          description: "Run `torc token create NAME --role admin`. If it has expired, restart one node with a new secret in `--admin-token-file FILE`."
          runbook: "docs/runbook.md#torcadmintokenexpires"

      - alert: TorcQuotaNearlyFull
        expr: max by (job, bucket) (torc_bucket_used_bytes / torc_bucket_quota_bytes) > 0.9
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "bucket {{ $labels.bucket }} uses {{ $value | humanizePercentage }} of its quota"
          description: "At 100 % it refuses writes that add data. Delete keys, or run `torc bucket update NAME --quota SIZE`."
          runbook: "docs/runbook.md#torcquotanearlyfull"

      - alert: TorcIntentsStuck
        # A node that is cut off cannot learn that the others have settled its intents.
        expr: torc_finding{kind="intents-stuck"} == 1 unless on (job, instance) min_over_time(torc_ready[5m]) == 0
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} cannot finish transactions, so their keys stay locked"
          description: "`torc status` names the keys. Restore a majority of their replicas."
          runbook: "docs/runbook.md#torcintentsstuck"

      - alert: TorcMajorityLost
        # While another node sees a majority, this one is only cut off.
        expr: torc_finding{kind="majority-lost"} == 1 unless on (job) 2 * torc_nodes_live > torc_nodes
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} cannot reach a majority"
          description: "Start the missing members. If they are permanently lost, run `torc ring recover --keep NODE[,NODE...] --unsafe`."
          runbook: "docs/runbook.md#torcmajoritylost"

      - alert: TorcIdentityConflict
        expr: torc_finding{kind="identity-conflict"} == 1
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has detected a cloned or wiped node"
          description: "`torc status` names the node. Delete a cloned data directory; start a wiped node with `--join ADDRESS --replace NAME`."
          runbook: "docs/runbook.md#torcidentityconflict"

      - alert: TorcCertificateUnusable
        expr: torc_finding{kind=~"certificate-expired|certificate-invalid"} == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} has an expired or invalid certificate"
          description: "`torc status` tells whether it is the peer certificate (renew it with `torc pki issue NAME`) or the HTTPS certificate (replace the files of --tls-cert and --tls-key). No restart is needed."
          runbook: "docs/runbook.md#torccertificateunusable"

      - alert: TorcPeerRefused
        expr: torc_finding{kind="peer-refused"} == 1
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} and another member refuse each other"
          description: "`torc status` gives the reason and the remedy."
          runbook: "docs/runbook.md#torcpeerrefused"

      - alert: TorcAddressNotRecorded
        expr: torc_finding{kind="address-not-recorded"} == 1
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} runs at addresses that the ring does not list"
          description: "Recording them needs a majority and `torc upgrade finalize --yes`."
          runbook: "docs/runbook.md#torcaddressnotrecorded"

      - alert: TorcConfigDiverged
        expr: max by (job) (torc_config_version) - min by (job) (torc_config_version) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "nodes have applied different config versions"
          description: "Nodes on different ring versions refuse each other's requests. A node that does not catch up is partitioned or stuck: check its log."
          runbook: "docs/runbook.md#torcconfigdiverged"

      - alert: TorcVersionCollision
        expr: increase(torc_version_collisions_total[1h]) > 0
        labels: {severity: page}
        annotations:
          summary: "two different values have the same version on {{ $labels.instance }}"
          description: "This must never happen. Check whether a data directory was copied or restored while its node kept running. Keep the logs of all nodes."
          runbook: "docs/runbook.md#torcversioncollision"

      - alert: TorcStoreCorrupt
        expr: max by (job, instance) (torc_rocksdb_corrupt or torc_finding{kind="store-damaged"}) == 1
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} has damaged files, and has not healed them"
          description: "`torc status` says what it waits for."
          runbook: "docs/runbook.md#torcstorecorrupt"

      - alert: TorcStoreHealed
        expr: torc_finding{kind="store-healed"} == 1
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has healed damaged files"
          description: "Check its disk and its memory."
          runbook: "docs/runbook.md#torcstorehealed"

      - alert: TorcDataLost
        expr: max by (job) (torc_finding{kind="data-lost"}) == 1
        labels: {severity: page}
        annotations:
          summary: "every replica has lost some keys to damaged files"
          description: "`torc status` names the partitions. Run `torc repair --accept-loss`, and restore with `--only-missing`."
          runbook: "docs/runbook.md#torcdatalost"

      - alert: TorcWritesStalled
        expr: torc_rocksdb_stalled == 1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "RocksDB is stalling writes on {{ $labels.instance }}"
          description: "Flushes or compactions cannot keep up with the write rate: the disk is too slow for the load."
          runbook: "docs/runbook.md#torcwritesstalled"

      - alert: TorcBackupOld
        # Until an upgrade is finalized, only the node that a backup reported to knows of it, and that node may be down.
        expr: >-
          time() - (max by (job, bucket) (max_over_time(torc_backup_last_success_timestamp_seconds[7d])) > 0) > 26 * 3600
          and on (job, bucket) torc_backup_last_success_timestamp_seconds
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "the last backup of bucket {{ $labels.bucket }} is {{ $value | humanizeDuration }} old"
          description: "Check the log of the job that runs `torc backup create`."
          runbook: "docs/runbook.md#torcbackupold"

      - alert: TorcBackupPointOld
        # Each node knows only the rounds that were reported to it.
        expr: >-
          min by (job, bucket) (torc_backup_point_age_seconds)
          > 3 * max by (job, bucket) (torc_backup_follow_interval_seconds) + 300
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "the newest restorable point of bucket {{ $labels.bucket }} is {{ $value | humanizeDuration }} old"
          description: "Check the log of `torc backup follow`."
          runbook: "docs/runbook.md#torcbackuppointold"

      - alert: TorcBackupUnverified
        # Reading a large destination takes 20 hours, so the age falls below a day at least once a day.
        expr: >-
          max by (job, bucket) (torc_backup_follow_interval_seconds)
          unless min by (job, bucket) (torc_backup_verified_age_seconds)
          < 86400 + 3 * max by (job, bucket) (torc_backup_follow_interval_seconds)
        for: 1d
        labels: {severity: ticket}
        annotations:
          summary: "no recent point of bucket {{ $labels.bucket }} was read back intact"
          description: "Check the log of `torc backup follow`, and run `torc backup verify`."
          runbook: "docs/runbook.md#torcbackupunverified"

      - alert: TorcBackupMissing
        # The offset gives a new bucket time for its first backup.
        expr: >-
          max by (job, bucket) (max_over_time(torc_backup_last_success_timestamp_seconds[7d])) == 0
          and on (job, bucket) torc_backup_last_success_timestamp_seconds
          and on (job, bucket) max_over_time(torc_backup_last_success_timestamp_seconds[6d] offset 26h)
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "bucket {{ $labels.bucket }} has never been backed up"
          description: "It has existed for more than 26 hours. Schedule `torc backup create`, or check the log of its job."
          runbook: "docs/runbook.md#torcbackupmissing"

      - alert: TorcSlow
        expr: job_op:torc_latency_seconds:p99_rate5m > 0.5
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "p99 latency of {{ $labels.op }} is {{ $value | humanizeDuration }}"
          description: "The Latency dashboard shows whether the disk, the network or the node itself is slow."
          runbook: "docs/runbook.md#torcslow"

      - alert: TorcShedding
        # `peer_queue` counts messages between nodes, above all to one that is dead.
        expr: sum by (job, reason) (rate(torc_shed_total{reason!="peer_queue"}[5m])) > 1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "load shedding refuses {{ $value | humanize }} requests/s: {{ $labels.reason }}"
          description: "The cluster is overloaded, or a limit is too low for the load. Add nodes, or raise the limit."
          runbook: "docs/runbook.md#torcshedding"
