# Prometheus for kvcore: prometheus --config.file=deploy/monitoring/prometheus.yml
#
# This file watches one machine with `kvctl serve` and `kvctl worker` on their default ports. List your own machines under `targets`.
# Keep the names of the jobs: the alerts and dashboards use them.

global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

# Without an Alertmanager, alerts are only visible on the page /alerts of Prometheus.
# alerting:
#   alertmanagers:
#     - static_configs:
#         - targets: ["127.0.0.1:9093"]

scrape_configs:
  - job_name: kvcore-node
    static_configs:
      - targets: ["127.0.0.1:8000"]
    # If auth.open_metrics is false, a file with any valid token:
    # authorization:
    #   credentials_file: /etc/prometheus/kvcore-token

  # Remove this job if you run no workers (profiles `embedded` and `memory`).
  - job_name: kvcore-worker
    static_configs:
      - targets: ["127.0.0.1:8001"]
    # If auth.open_metrics is false, workers need the token too:
    # authorization:
    #   credentials_file: /etc/prometheus/kvcore-token

  # For the alert about missing replicas. List every RabbitMQ node, and enable its plugin rabbitmq_prometheus.
  # A node that is not listed counts as a missing replica. Remove this job if you run no RabbitMQ cluster.
  - job_name: rabbitmq-queues
    metrics_path: /metrics/per-object
    metric_relabel_configs:
      - {action: keep, source_labels: [__name__], regex: "rabbitmq_raft_term(_total)?"}
    static_configs:
      - targets: ["rabbit-1:15692", "rabbit-2:15692", "rabbit-3:15692"]
