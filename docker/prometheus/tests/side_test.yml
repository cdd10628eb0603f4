# Alerts of the side services: each silent shortly before it should speak, and what it says then; and what is
# recorded of them.
rule_files: [../rules/side.yml]
evaluation_interval: 15s
# What is recorded comes first; without this promtool takes the groups in an order that differs from run to run.
group_eval_order: [torc-side-recording, torc-side-alerts]

tests:
  - name: copies were not compared for an hour
    interval: 15s
    input_series:
      - {series: 'torc_antientropy_age_seconds{job="torc", instance="node-1:9081"}', values: '3000x20 4000x80'}
    alert_rule_test:
      - {eval_time: 14m30s, alertname: TorcAntiEntropyOld, exp_alerts: []}
      - eval_time: 16m
        alertname: TorcAntiEntropyOld
        exp_alerts:
          - exp_labels: {instance: "node-1:9081", job: torc, severity: ticket}
            exp_annotations:
              summary: "some replicas on node-1:9081 were last verified 1h 6m 40s ago"
              description: "antientropy.age_target defaults to 10 min. Replicas on a member that is down cannot be compared. Otherwise, antientropy.rate is too low for the rate of writes, or torc_antientropy_sessions_failed_total shows what fails."
              runbook: "docs/runbook.md#torcantientropyold"
  - name: an audit falls behind
    interval: 1m
    input_series:
      - {series: 'torc_audit_age_seconds{job="torc", instance="node-1:9081"}', values: '604800x10 1296000x80'}
    alert_rule_test:
      - {eval_time: 69m, alertname: TorcAuditOld, exp_alerts: []}
      - eval_time: 73m
        alertname: TorcAuditOld
        exp_alerts:
          - exp_labels: {instance: "node-1:9081", job: torc, severity: ticket}
            exp_annotations:
              summary: "some data on node-1:9081 was last audited 15d 0h 0m 0s ago"
              description: "By default, the audit reads all data within a week. Check antientropy.scan_rate, and the node's log for corrupt data."
              runbook: "docs/runbook.md#torcauditold"
  - name: an audit finds lost records
    interval: 1m
    input_series:
      - {series: 'torc_audit_differences_total{job="torc", instance="node-1:9081"}', values: '0x10 3x90'}
    alert_rule_test:
      - {eval_time: 10m, alertname: TorcAuditFoundDifferences, exp_alerts: []}
      - eval_time: 13m
        alertname: TorcAuditFoundDifferences
        exp_alerts:
          - exp_labels: {instance: "node-1:9081", job: torc, severity: ticket}
            exp_annotations:
              summary: "the audit has repaired records that node-1:9081 had lost"
              description: "The records were copied from another replica. Check the node's disk and memory."
              runbook: "docs/runbook.md#torcauditfounddifferences"
      - {eval_time: 80m, alertname: TorcAuditFoundDifferences, exp_alerts: []}
  - name: a node loses its cache
    interval: 15s
    input_series:
      - {series: 'torc_cache_connected{job="torc", instance="node-1:9081"}', values: '1x20 0x40'}
    alert_rule_test:
      - {eval_time: 9m45s, alertname: TorcCacheAway, exp_alerts: []}
      - eval_time: 10m30s
        alertname: TorcCacheAway
        exp_alerts:
          - exp_labels: {instance: "node-1:9081", job: torc, severity: ticket}
            exp_annotations:
              summary: "node-1:9081 is not connected to the cache"
              description: "Reads bypass the cache, which increases the load on the nodes. Check that Redis and the sentinels are running and that the password is correct."
              runbook: "docs/runbook.md#torccacheaway"
  - name: a node loses its broker
    interval: 15s
    input_series:
      - {series: 'torc_queue_connected{job="torc", instance="node-1:9081"}', values: '1x20 0x40'}
    alert_rule_test:
      - {eval_time: 6m45s, alertname: TorcQueueAway, exp_alerts: []}
      - eval_time: 7m30s
        alertname: TorcQueueAway
        exp_alerts:
          - exp_labels: {instance: "node-1:9081", job: torc, severity: page}
            exp_annotations:
              summary: "node-1:9081 refuses asynchronous writes: no broker is reachable"
              description: "PUT and DELETE /kv, and writes with Prefer: respond-async, get 503. Check that a majority of the brokers is running. All other requests are served."
              runbook: "docs/runbook.md#torcqueueaway"
  - name: the queue grows
    interval: 15s
    input_series:
      - {series: 'torc_queue_connected{job="torc", instance="node-1:9081"}', values: '1x200'}
      - {series: 'torc_queue_depth{job="torc", instance="node-1:9081"}', values: '0x40 0+100x160'}
    alert_rule_test:
      - {eval_time: 20m, alertname: TorcQueueGrowing, exp_alerts: []}
      - eval_time: 30m
        alertname: TorcQueueGrowing
        exp_alerts:
          - exp_labels: {job: torc, severity: ticket}
            exp_annotations:
              summary: "write queue is growing: 7900 pending"
              description: "The workers cannot keep up, or no node accepts their writes. Start more workers. New writes are refused beyond queue.length, and queued ones expire after queue.lifetime."
              runbook: "docs/runbook.md#torcqueuegrowing"
  - name: nobody takes what is queued
    interval: 15s
    input_series:
      - {series: 'torc_queue_connected{job="torc", instance="node-1:9081"}', values: '1x80'}
      - {series: 'torc_queue_depth{job="torc", instance="node-1:9081"}', values: '5x80'}
      - {series: 'torc_worker_connected{job="torc-workers", instance="worker-1:9181"}', values: '1x20 0x60'}
      - {series: 'torc_worker_connected{job="torc-workers", instance="worker-2:9181"}', values: '1x20 0x60'}
    alert_rule_test:
      - {eval_time: 6m45s, alertname: TorcNoWorker, exp_alerts: []}
      - eval_time: 7m30s
        alertname: TorcNoWorker
        exp_alerts:
          - exp_labels: {job: torc, severity: page}
            exp_annotations:
              summary: "no worker is consuming the write queue: 5 pending"
              description: "These writes were accepted but are not stored yet. Start a worker to apply them."
              runbook: "docs/runbook.md#torcnoworker"
  - name: a queued write is given up
    interval: 15s
    input_series:
      - {series: 'torc_queue_dead{job="torc", instance="node-1:9081"}', values: '0x20 2x40'}
      - {series: 'torc_queue_dead{job="torc", instance="node-2:9081"}', values: '0x20 2x40'}
    alert_rule_test:
      - {eval_time: 4m45s, alertname: TorcWritesGivenUp, exp_alerts: []}
      - eval_time: 5m30s
        alertname: TorcWritesGivenUp
        exp_alerts:
          - exp_labels: {job: torc, severity: ticket}
            exp_annotations:
              summary: "writes in the dead-letter queue: 2"
              description: "GET /writes/{id} and the workers' logs give the reason. After fixing the cause, requeue them with `torc worker --redrive` (in a Compose worker container: `sh /etc/torc/start.sh worker --redrive`). Writes that are too old or signed with a revoked secret fail again immediately; `rabbitmqctl purge_queue torc.writes.dead` deletes all dead letters."
              runbook: "docs/runbook.md#torcwritesgivenup"
  - name: changes are not told
    interval: 15s
    input_series:
      - {series: 'torc_changes_total{job="torc", instance="node-1:9081", result="dropped"}', values: '0x20 0+1x40'}
    alert_rule_test:
      - {eval_time: 5m, alertname: TorcChangesDropped, exp_alerts: []}
      - eval_time: 7m
        alertname: TorcChangesDropped
        exp_alerts:
          - exp_labels: {instance: "node-1:9081", job: torc, result: dropped, severity: ticket}
            exp_annotations:
              summary: "node-1:9081 is dropping change feed events"
              description: "The backlog for the broker exceeds queue.changes_max. Consumers receive a `gap` event and must list the keys again."
              runbook: "docs/runbook.md#torcchangesdropped"
  - name: the autoscaler has nobody to ask
    interval: 15s
    input_series:
      - {series: 'torc_autoscale_ready{job="torc-autoscaler", instance="autoscaler:9182"}', values: '1x20 0x60'}
    alert_rule_test:
      - {eval_time: 14m45s, alertname: TorcAutoscalerStuck, exp_alerts: []}
      - eval_time: 15m30s
        alertname: TorcAutoscalerStuck
        exp_alerts:
          - exp_labels: {instance: "autoscaler:9182", job: torc-autoscaler, severity: ticket}
            exp_annotations:
              summary: "the autoscaler is not ready"
              description: "Its GET /health gives the reason: it cannot reach Prometheus, a majority of the nodes, or the Docker engine."
              runbook: "docs/runbook.md#torcautoscalerstuck"
  - name: a change of the autoscaler fails
    interval: 15s
    input_series:
      - {series: 'torc_autoscale_changes_total{job="torc-autoscaler", instance="autoscaler:9182", kind="node", change="add", outcome="failed"}', values: '0x20 1x60'}
    alert_rule_test:
      - {eval_time: 5m, alertname: TorcAutoscaleFailed, exp_alerts: []}
      - eval_time: 7m
        alertname: TorcAutoscaleFailed
        exp_alerts:
          - exp_labels: {instance: "autoscaler:9182", job: torc-autoscaler, kind: node, change: add, outcome: failed, severity: ticket}
            exp_annotations:
              summary: "the autoscaler failed to add a node"
              description: "The autoscaler's log gives the reason. It retries after its cooldown."
              runbook: "docs/runbook.md#torcautoscalefailed"
  - name: hits of the cache, and the queue as nodes with a broker see it
    interval: 15s
    input_series:
      - {series: 'torc_cache_requests_total{job="torc", instance="a", result="hit"}', values: '0+60x40'}
      - {series: 'torc_cache_requests_total{job="torc", instance="a", result="miss"}', values: '0+30x40'}
      - {series: 'torc_cache_requests_total{job="torc", instance="b", result="bypassed"}', values: '0+30x40'}
      - {series: 'torc_queue_depth{job="torc", instance="a"}', values: '7x40'}
      - {series: 'torc_queue_depth{job="torc", instance="b"}', values: '900x40'}
      - {series: 'torc_queue_connected{job="torc", instance="a"}', values: '1x40'}
      - {series: 'torc_queue_connected{job="torc", instance="b"}', values: '0x40'}
      - {series: 'torc_antientropy_age_seconds{job="torc", instance="a"}', values: '20x40'}
      - {series: 'torc_antientropy_age_seconds{job="torc", instance="b"}', values: '30x40'}
    promql_expr_test:
      - expr: job:torc_cache_hits:ratio_rate5m
        eval_time: 10m
        exp_samples:
          - {labels: 'job:torc_cache_hits:ratio_rate5m{job="torc"}', value: 0.5}
      - expr: job:torc_queue_depth:max
        eval_time: 10m
        exp_samples:
          - {labels: 'job:torc_queue_depth:max{job="torc"}', value: 7}
      - expr: job:torc_antientropy_age_seconds:max
        eval_time: 10m
        exp_samples:
          - {labels: 'job:torc_antientropy_age_seconds:max{job="torc"}', value: 30}

  - name: a broker has a memory alarm
    interval: 1m
    input_series:
      - {series: 'torc_finding{job="torc", instance="node-1:9081", kind="queue-blocked"}', values: '0 1x15'}
    alert_rule_test:
      - {eval_time: 1m, alertname: TorcQueueRefusing, exp_alerts: []}
      - eval_time: 14m
        alertname: TorcQueueRefusing
        exp_alerts:
          - exp_labels: {job: torc, kind: queue-blocked, severity: page}
            exp_annotations:
              summary: "the queue refuses asynchronous writes: queue-blocked"
              description: "A broker has a memory or disk alarm (queue-blocked), or the queue has reached queue.length (queue-full). All other requests are served."
              runbook: "docs/runbook.md#torcqueuerefusing"

  - name: a worker runs but is not scraped
    interval: 1m
    input_series:
      - {series: 'torc_queue_connected{job="torc", instance="node-1:9081"}', values: '1x15'}
      - {series: 'torc_queue_depth{job="torc", instance="node-1:9081"}', values: '1x15'}
      - {series: 'torc_queue_workers{job="torc", instance="node-1:9081"}', values: '1x15'}
    alert_rule_test:
      - {eval_time: 14m, alertname: TorcNoWorker, exp_alerts: []}

  - name: a worker reaches no node
    interval: 1m
    input_series:
      - {series: 'torc_worker_retries_total{job="torc-workers", instance="worker-1:9181"}', values: '0+9x15'}
      - {series: 'torc_worker_messages_total{job="torc-workers", instance="worker-1:9181"}', values: '5x15'}
    alert_rule_test:
      - {eval_time: 1m, alertname: TorcWorkerStuck, exp_alerts: []}
      - eval_time: 14m
        alertname: TorcWorkerStuck
        exp_alerts:
          - exp_labels: {job: torc-workers, instance: "worker-1:9181", severity: ticket}
            exp_annotations:
              summary: "worker-1:9181 keeps retrying queued writes and stores none"
              description: "Its log gives the reason, such as a wrong node address or token, or a read-only bucket."
              runbook: "docs/runbook.md#torcworkerstuck"
