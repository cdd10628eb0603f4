# Rates and quantiles that alerts, dashboards and the autoscaler share. Names: level:metric:operations.
groups:
  - name: torc-recording
    rules:
      - record: job:torc_http_requests:rate1m
        expr: sum by (job, status) (rate(torc_http_requests_total[1m]))
      - record: job:torc_coordinator_ops:rate1m
        expr: sum by (job, op, outcome) (rate(torc_coordinator_ops_total[1m]))
      # Requests of clients that found no quorum, as a share of those that could have found one. Workers retry a
      # `store` through another node, so no client sees it fail.
      - record: job:torc_quorum_failures:ratio_rate5m
        expr: >-
          (sum by (job) (rate(torc_coordinator_ops_total{op!="store", outcome=~"quorum|unavailable"}[5m])) or sum by (job) (0 * rate(torc_coordinator_ops_total[5m])))
          / (sum by (job) (rate(torc_coordinator_ops_total{op!="store", outcome!="invalid"}[5m])) > 0)
      - record: job_op:torc_coordinator_seconds:p50_rate5m
        expr: histogram_quantile(0.5, sum by (job, op, le) (rate(torc_coordinator_seconds_bucket[5m])))
      - record: job_op:torc_coordinator_seconds:p99_rate5m
        expr: histogram_quantile(0.99, sum by (job, op, le) (rate(torc_coordinator_seconds_bucket[5m])))
      # A Redis command can be slow although each of its operations is fast.
      - record: job_op:torc_latency_seconds:p99_rate5m
        expr: >-
          job_op:torc_coordinator_seconds:p99_rate5m
          or histogram_quantile(0.99, sum by (job, op, le) (rate(torc_resp_seconds_bucket[5m])))
      - record: job:torc_replica_commit_seconds:p99_rate5m
        expr: histogram_quantile(0.99, sum by (job, le) (rate(torc_replica_commit_seconds_bucket[5m])))
      # A cut-off node considers all others dead. So only the views of ready nodes count, or else the best one.
      - record: job:torc_nodes_dead:max
        expr: max by (job) (torc_nodes - torc_nodes_live and torc_ready == 1) or min by (job) (torc_nodes - torc_nodes_live)
      # The last term is a guess for nodes up to 0.4.0, which lack `torc_quorum_lost`.
      - record: job:torc_quorum_lost:max
        expr: >-
          max by (job) (torc_quorum_lost and torc_ready == 1) or min by (job) (torc_quorum_lost)
          or (job:torc_nodes_dead:max > bool 1)
      - record: job_target:torc_hints_waiting:sum
        expr: sum by (job, target) (torc_hints_waiting)
      - record: instance:torc_block_cache_hits:ratio_rate5m
        expr: >-
          rate(torc_rocksdb_block_cache_hits_total[5m])
          / (rate(torc_rocksdb_block_cache_hits_total[5m]) + rate(torc_rocksdb_block_cache_misses_total[5m]) > 0)
      - record: instance:torc_record_cache_hits:ratio_rate5m
        expr: >-
          rate(torc_record_cache_hits_total[5m])
          / (rate(torc_record_cache_hits_total[5m]) + rate(torc_record_cache_misses_total[5m]) > 0)
      - record: instance:process_cpu_seconds:rate1m
        expr: rate(process_cpu_seconds_total{job="torc"}[1m])
