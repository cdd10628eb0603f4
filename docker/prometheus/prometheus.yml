# What Prometheus scrapes, in Compose. Started with --web.enable-lifecycle: POST /-/reload reads it again.
global:
  scrape_interval: 5s
  scrape_timeout: 4s
  evaluation_interval: 5s

rule_files:
  - rules/*.yml

scrape_configs:
  # Nodes: the three of compose.yaml by name, and whatever else has one of the network's names for nodes
  # that were added later (docs/guides/side-services.md).
  - job_name: torc
    # Without it, the number of series grows with the square of the nodes.
    params: {peers: [few]}
    static_configs:
      - targets: [node-1:9081, node-2:9081, node-3:9081]
    dns_sd_configs:
      - names: [torc-added-nodes]
        type: A
        port: 9081
        refresh_interval: 5s

  - job_name: torc-workers
    static_configs:
      - targets: [worker-1:9181, worker-2:9181]
    dns_sd_configs:
      - names: [torc-added-workers]
        type: A
        port: 9181
        refresh_interval: 5s

  - job_name: torc-autoscaler
    static_configs:
      - targets: [autoscaler:9182]

  # The brokers' own plugin. Sums over all queues; one queue's numbers are in the nodes' metrics.
  - job_name: rabbitmq
    static_configs:
      - targets: [rabbitmq-1:15692, rabbitmq-2:15692, rabbitmq-3:15692]

  - job_name: prometheus
    static_configs:
      - targets: [127.0.0.1:9090]
