# promtool test rules docker/prometheus/tests/*.yml
rule_files: [../rules/recording.yml, ../rules/alerts.yml]
evaluation_interval: 15s

tests:
  - name: quorum failures are a share of the requests that could have found a quorum
    interval: 15s
    input_series:
      - series: 'torc_coordinator_ops_total{job="torc", instance="a", op="get", consistency="2", outcome="ok"}'
        values: '0+90x40'
      - series: 'torc_coordinator_ops_total{job="torc", instance="b", op="put", consistency="2", outcome="quorum"}'
        values: '0+10x40'
      - series: 'torc_coordinator_ops_total{job="torc", instance="b", op="put", consistency="0", outcome="invalid"}'
        values: '0+900x40'
      # Another cluster, which never failed: 0, not nothing.
      - series: 'torc_coordinator_ops_total{job="other", instance="c", op="get", consistency="2", outcome="ok"}'
        values: '0+90x40'
    promql_expr_test:
      - expr: job:torc_quorum_failures:ratio_rate5m
        eval_time: 10m
        exp_samples:
          - {labels: 'job:torc_quorum_failures:ratio_rate5m{job="torc"}', value: 0.1}
          - {labels: 'job:torc_quorum_failures:ratio_rate5m{job="other"}', value: 0}
      - expr: job:torc_coordinator_ops:rate1m{job="torc", op="get"}
        eval_time: 10m
        exp_samples:
          - {labels: 'job:torc_coordinator_ops:rate1m{job="torc", op="get", outcome="ok"}', value: 6}

  - name: quantiles come from the buckets of all nodes
    interval: 15s
    input_series:
      - {series: 'torc_coordinator_seconds_bucket{job="torc", instance="a", op="get", le="0.001"}', values: '0+99x40'}
      - {series: 'torc_coordinator_seconds_bucket{job="torc", instance="a", op="get", le="0.1"}', values: '0+100x40'}
      - {series: 'torc_coordinator_seconds_bucket{job="torc", instance="a", op="get", le="+Inf"}', values: '0+100x40'}
      - {series: 'torc_coordinator_seconds_bucket{job="torc", instance="b", op="get", le="0.001"}', values: '0+99x40'}
      - {series: 'torc_coordinator_seconds_bucket{job="torc", instance="b", op="get", le="0.1"}', values: '0+100x40'}
      - {series: 'torc_coordinator_seconds_bucket{job="torc", instance="b", op="get", le="+Inf"}', values: '0+100x40'}
    promql_expr_test:
      - expr: job_op:torc_coordinator_seconds:p99_rate5m
        eval_time: 10m
        exp_samples:
          - {labels: 'job_op:torc_coordinator_seconds:p99_rate5m{job="torc", op="get"}', value: 0.001}

  - name: cache hits and dead members
    interval: 15s
    input_series:
      - {series: 'torc_rocksdb_block_cache_hits_total{job="torc", instance="a"}', values: '0+75x40'}
      - {series: 'torc_rocksdb_block_cache_misses_total{job="torc", instance="a"}', values: '0+25x40'}
      - {series: 'torc_record_cache_hits_total{job="torc", instance="a"}', values: '0+75x40'}
      - {series: 'torc_record_cache_misses_total{job="torc", instance="a"}', values: '0+25x40'}
      - {series: 'torc_nodes{job="torc", instance="a"}', values: '3x40'}
      - {series: 'torc_nodes_live{job="torc", instance="a"}', values: '3x40'}
      - {series: 'torc_nodes{job="torc", instance="b"}', values: '3x40'}
      - {series: 'torc_nodes_live{job="torc", instance="b"}', values: '2x40'}
      - {series: 'torc_ready{job="torc", instance="a"}', values: '1x40'}
      - {series: 'torc_ready{job="torc", instance="b"}', values: '1x40'}
      - {series: 'torc_hints_waiting{job="torc", instance="a", target="node-3"}', values: '4x40'}
      - {series: 'torc_hints_waiting{job="torc", instance="b", target="node-3"}', values: '5x40'}
    promql_expr_test:
      - expr: instance:torc_block_cache_hits:ratio_rate5m
        eval_time: 10m
        exp_samples:
          - {labels: 'instance:torc_block_cache_hits:ratio_rate5m{job="torc", instance="a"}', value: 0.75}
      - expr: instance:torc_record_cache_hits:ratio_rate5m
        eval_time: 10m
        exp_samples:
          - {labels: 'instance:torc_record_cache_hits:ratio_rate5m{job="torc", instance="a"}', value: 0.75}
      - expr: job:torc_nodes_dead:max
        eval_time: 10m
        exp_samples:
          - {labels: 'job:torc_nodes_dead:max{job="torc"}', value: 1}
      - expr: job_target:torc_hints_waiting:sum
        eval_time: 10m
        exp_samples:
          - {labels: 'job_target:torc_hints_waiting:sum{job="torc", target="node-3"}', value: 9}
