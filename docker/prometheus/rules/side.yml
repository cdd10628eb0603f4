# Side services: what the cache, the queue and its workers, and the autoscaler need somebody for. Keys are
# served without any of them, so most of it can wait for the morning.
groups:
  - name: torc-side-recording
    rules:
      # Of the reads that may use the cache.
      - record: job:torc_cache_hits:ratio_rate5m
        expr: >-
          sum by (job) (rate(torc_cache_requests_total{result="hit"}[5m]))
          / (sum by (job) (rate(torc_cache_requests_total[5m])) > 0)
      # The queue as the nodes see it that have a broker; one that lost it goes on telling what it saw last.
      - record: job:torc_queue_depth:max
        expr: max by (job) (torc_queue_depth{job="torc"} and on (instance) torc_queue_connected == 1)
      - record: job:torc_antientropy_age_seconds:max
        expr: max by (job) (torc_antientropy_age_seconds)

  - name: torc-side-alerts
    rules:
      - alert: TorcAntiEntropyOld
        expr: torc_antientropy_age_seconds > 3600
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "some replicas on {{ $labels.instance }} were last verified {{ $value | humanizeDuration }} ago"
          description: "antientropy.age_target defaults to 10 min. Replicas on a member that is down cannot be compared. Otherwise, antientropy.rate is too low for the rate of writes, or torc_antientropy_sessions_failed_total shows what fails."
          runbook: "docs/runbook.md#torcantientropyold"

      - alert: TorcAuditOld
        expr: torc_audit_age_seconds > 14 * 86400
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "some data on {{ $labels.instance }} was last audited {{ $value | humanizeDuration }} ago"
          description: "By default, the audit reads all data within a week. Check antientropy.scan_rate, and the node's log for corrupt data."
          runbook: "docs/runbook.md#torcauditold"

      - alert: TorcAuditFoundDifferences
        expr: increase(torc_audit_differences_total[1h]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "the audit has repaired records that {{ $labels.instance }} had lost"
          description: "The records were copied from another replica. Check the node's disk and memory."
          runbook: "docs/runbook.md#torcauditfounddifferences"

      - alert: TorcCacheAway
        expr: torc_cache_connected == 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} is not connected to the cache"
          description: "Reads bypass the cache, which increases the load on the nodes. Check that Redis and the sentinels are running and that the password is correct."
          runbook: "docs/runbook.md#torccacheaway"

      - alert: TorcQueueAway
        expr: torc_queue_connected == 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} refuses asynchronous writes: no broker is reachable"
          description: "PUT and DELETE /kv, and writes with Prefer: respond-async, get 503. Check that a majority of the brokers is running. All other requests are served."
          runbook: "docs/runbook.md#torcqueueaway"

      - alert: TorcQueueRefusing
        expr: max by (job, kind) (torc_finding{kind=~"queue-blocked|queue-full"}) == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "the queue refuses asynchronous writes: {{ $labels.kind }}"
          description: "A broker has a memory or disk alarm (queue-blocked), or the queue has reached queue.length (queue-full). All other requests are served."
          runbook: "docs/runbook.md#torcqueuerefusing"

      - alert: TorcQueueGrowing
        expr: job:torc_queue_depth:max > 1000 and deriv(job:torc_queue_depth:max[10m]) > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "write queue is growing: {{ $value }} pending"
          description: "The workers cannot keep up, or no node accepts their writes. Start more workers. New writes are refused beyond queue.length, and queued ones expire after queue.lifetime."
          runbook: "docs/runbook.md#torcqueuegrowing"

      - alert: TorcNoWorker
        # Nodes up to 0.4.0 do not count the workers. Then those must be scraped.
        expr: >-
          job:torc_queue_depth:max > 0 unless on (job) torc_queue_workers > 0
          unless on () (sum(torc_worker_connected) > 0 unless on () torc_queue_workers)
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "no worker is consuming the write queue: {{ $value }} pending"
          description: "These writes were accepted but are not stored yet. Start a worker to apply them."
          runbook: "docs/runbook.md#torcnoworker"

      - alert: TorcWorkerStuck
        expr: >-
          sum by (job, instance) (rate(torc_worker_retries_total[2m])) > 0
          unless sum by (job, instance) (rate(torc_worker_messages_total[2m])) > 0
        for: 3m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} keeps retrying queued writes and stores none"
          description: "Its log gives the reason, such as a wrong node address or token, or a read-only bucket."
          runbook: "docs/runbook.md#torcworkerstuck"

      - alert: TorcWritesGivenUp
        expr: max by (job) (torc_queue_dead{job="torc"}) > 0
        labels: {severity: ticket}
        annotations:
          summary: "writes in the dead-letter queue: {{ $value }}"
          description: "GET /writes/{id} and the workers' logs give the reason. After fixing the cause, requeue them with `torc worker --redrive` (in a Compose worker container: `sh /etc/torc/start.sh worker --redrive`). Writes that are too old or signed with a revoked secret fail again immediately; `rabbitmqctl purge_queue torc.writes.dead` deletes all dead letters."
          runbook: "docs/runbook.md#torcwritesgivenup"

      - alert: TorcChangesDropped
        # A node without a change feed has no such series; one that drops for the first time has it at 0 before.
        expr: increase(torc_changes_total{result="dropped"}[10m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} is dropping change feed events"
          description: "The backlog for the broker exceeds queue.changes_max. Consumers receive a `gap` event and must list the keys again."
          runbook: "docs/runbook.md#torcchangesdropped"

      - alert: TorcAutoscalerStuck
        expr: torc_autoscale_ready == 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "the autoscaler is not ready"
          description: "Its GET /health gives the reason: it cannot reach Prometheus, a majority of the nodes, or the Docker engine."
          runbook: "docs/runbook.md#torcautoscalerstuck"

      - alert: TorcAutoscaleFailed
        expr: increase(torc_autoscale_changes_total{outcome="failed"}[30m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "the autoscaler failed to {{ $labels.change }} a {{ $labels.kind }}"
          description: "The autoscaler's log gives the reason. It retries after its cooldown."
          runbook: "docs/runbook.md#torcautoscalefailed"
