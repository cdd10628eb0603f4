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
          summary: "{{ if $labels.instance }}{{ $labels.instance }} does not answer{{ else }}members that are believed dead: {{ $value }}{{ end }}"
          description: "One node of three is not missed by clients. Start it again; its data directory knows the rest. If the disk is gone, replace the node."

      - alert: TorcQuorumInDanger
        expr: job:torc_nodes_dead:max > 1
        for: 30s
        labels: {severity: page}
        annotations:
          summary: "{{ $value }} members are believed dead"
          description: "With n = 3 some keys have lost two of their three replicas: quorum requests for them fail."

      - alert: TorcNodeNotReady
        expr: torc_ready == 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} runs but does not serve"
          description: "GET /health/ready on the node says why."

      - alert: TorcQuorumFailures
        expr: job:torc_quorum_failures:ratio_rate5m > 0.01
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $value | humanizePercentage }} of requests find no quorum"
          description: "Clients get 503. See which nodes are down, slow or cut off (dashboard Cluster)."

      - alert: TorcHintsGrowing
        expr: job_target:torc_hints_waiting:sum > 0 and deriv(job_target:torc_hints_waiting:sum[10m]) > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value }} hints wait for {{ $labels.target }}, and more come"
          description: "It is away or too slow to take what it missed. After hints.age, or beyond hints.bytes_per_target, hints are dropped and repair has to make up for them."

      - alert: TorcHintsDropped
        # A reason has no series before its first drop, so `increase` does not see the first ones.
        expr: >-
          sum by (job, reason) (increase(torc_hints_dropped_total[10m]) > 0
          or (torc_hints_dropped_total unless torc_hints_dropped_total offset 10m)) > 0
        labels: {severity: ticket}
        annotations:
          summary: "hints were dropped: {{ $labels.reason }}"
          description: "Nothing acknowledged is lost, but the node that was away lacks writes until read repair or anti-entropy finds them."

      - alert: TorcFloorFrozen
        expr: torc_floor_age_seconds > 21600
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has kept what was deleted for {{ $value | humanizeDuration }} longer than needed"
          description: "Nothing is wrong but the room that it takes. Tombstones are collected only while every member is alive, in agreement, and free of hints that counted towards a sloppy quorum. A node that is dead for good: replace or remove it (docs/ring.md)."

      - alert: TorcRingChangeStuck
        expr: >-
          sum by (job) (torc_partitions{state="gaining"}) > 0
          and on (job) sum by (job) (increase(torc_transfer_bytes_total[15m])) == 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "the ring changes, and nothing has moved for half an hour"
          description: "Until it is over, keys that move need a quorum of two sets of owners. `torc ring follow` names whom it waits for: start that node again, or take the change back with `torc ring abort`."

      - alert: TorcDiskFull
        expr: torc_disk_full == 1
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} refuses writes: its disk is full"
          description: "Reads are served. Enlarge the disk, delete data (`torc bucket list`, `torc bucket delete NAME`), or run `torc compact` on that node. It takes writes again by itself when there is room (storage.reserve)."

      - alert: TorcDiskFilling
        expr: torc_disk_free_bytes < 50 * 1024 * 1024 * 1024 and predict_linear(torc_disk_free_bytes[6h], 24 * 3600) < 0
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: "the disk of {{ $labels.instance }} will be full within a day"
          description: "{{ $value | humanize1024 }}B are left, and they go as fast as in the last 6 hours."

      - alert: TorcClockDrift
        expr: max by (job, instance, peer) (abs(torc_clock_drift_seconds)) > 1
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "the clocks of {{ $labels.instance }} and {{ $labels.peer }} are {{ $value | humanizeDuration }} apart"
          description: "Of two writes the one with the later time stays, so clocks that differ let an older write win. Beyond clock.drift_max a node takes no fresh writes. Check NTP."

      - alert: TorcClockUntrusted
        expr: torc_clock_trusted == 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} takes no fresh writes: its clock is outside the allowed drift"
          description: "Check NTP there, and correct the clock with `chronyc makestep`."

      - alert: TorcCertificateExpires
        expr: torc_certificate_seconds_left < 14 * 86400
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "the certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: "After that its peers refuse it. Issue a new one with `torc pki issue`; no restart is needed."

      - alert: TorcClockAhead
        expr: torc_finding{kind="clock-ahead"} == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} has issued timestamps far ahead of its clock"
          description: "Correct all clocks. If an upgrade is pending, run `torc upgrade finalize --yes`."

      - alert: TorcWritesRefused
        expr: torc_finding{kind="writes-refused"} == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} cannot coordinate writes"
          description: "`torc status` gives the reason and the remedy."

      - alert: TorcMemoryExhausted
        expr: torc_finding{kind="memory-exhausted"} == 1
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} refuses large values for lack of memory"
          description: "Restart it with a higher TORC_LIMITS_BODIES, or a lower TORC_LIMITS_BODY_TIMEOUT."

      - alert: TorcMajorityLost
        expr: torc_finding{kind="majority-lost"} == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} reaches no majority"
          description: "Start the missing members. If they are gone for good: `torc ring recover --keep NODE[,NODE...] --unsafe`."

      - alert: TorcIdentityConflict
        expr: torc_finding{kind="identity-conflict"} == 1
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has met a copied or wiped node"
          description: "`torc status` names it. Delete a copy; start a wiped node with `--join ADDRESS --replace NAME`."

      - alert: TorcCertificateUnusable
        expr: torc_finding{kind=~"certificate-expired|certificate-invalid"} == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} has an expired or invalid peer certificate"
          description: "Renew it with `torc pki issue NAME`; no restart is needed."

      - alert: TorcPeerRefused
        expr: torc_finding{kind="peer-refused"} == 1
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} and another member refuse each other"
          description: "`torc status` gives the reason and the remedy."

      - alert: TorcAddressNotRecorded
        expr: torc_finding{kind="address-not-recorded"} == 1
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} runs at addresses that the ring does not list"
          description: "Recording them needs a majority and `torc upgrade finalize --yes`."

      - alert: TorcConfigDiverged
        expr: max by (job) (torc_config_version) - min by (job) (torc_config_version) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "nodes have applied different versions of the ring"
          description: "They do not serve each other across versions. One that does not catch up is cut off or stuck: see its log."

      - alert: TorcVersionCollision
        expr: increase(torc_version_collisions_total[1h]) > 0
        labels: {severity: page}
        annotations:
          summary: "two different values with one version on {{ $labels.instance }}"
          description: "Must never happen. A data directory was copied or restored while its node lives on? Keep the logs of all nodes."

      - alert: TorcStoreCorrupt
        expr: torc_rocksdb_corrupt == 1
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} has met corrupt data and refuses writes"
          description: "Its log names the file. Replace the node: its peers have everything."

      - alert: TorcWritesStalled
        expr: torc_rocksdb_stalled == 1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "RocksDB holds back writes on {{ $labels.instance }}"
          description: "Flushes or compaction do not keep up with what is written: the disk is too slow for the load."

      - alert: TorcBackupOld
        # Only the node that a backup reported to knows of it, and that node may be down.
        expr: >-
          time() - (max by (job, bucket) (max_over_time(torc_backup_last_success_timestamp_seconds[7d])) > 0) > 26 * 3600
          and on (job, bucket) torc_backup_last_success_timestamp_seconds
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "the last backup of bucket {{ $labels.bucket }} is {{ $value | humanizeDuration }} old"
          description: "Check the log of the job that runs `torc backup create`."

      - alert: TorcSlow
        expr: job_op:torc_coordinator_seconds:p99_rate5m > 0.5
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "one {{ $labels.op }} in a hundred takes {{ $value | humanizeDuration }} or longer"
          description: "Dashboard Latency shows whether the disk, the network or the node itself is slow."

      - alert: TorcShedding
        # `peer_queue` counts messages between nodes, above all to one that is dead.
        expr: sum by (job, reason) (rate(torc_shed_total{reason!="peer_queue"}[5m])) > 1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value | humanize }} requests a second are refused early: {{ $labels.reason }}"
          description: "The cluster gets more than it can do, or a limit is too low for it. Add nodes."
