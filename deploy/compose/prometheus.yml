# The jobs of deploy/monitoring/prometheus.yml, with the containers of docker-compose.yml as targets.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: kvcore-node
    authorization: {credentials_file: /run/secrets/prometheus_token}
    file_sd_configs:
      - files: [/config/nodes.json]

  - job_name: kvcore-worker
    authorization: {credentials_file: /run/secrets/prometheus_token}
    dns_sd_configs:
      - {names: [worker], type: A, port: 8001, refresh_interval: 15s}

  - job_name: rabbitmq
    static_configs:
      - targets: ["rabbitmq-1:15692", "rabbitmq-2:15692", "rabbitmq-3:15692"]

  - job_name: rabbitmq-queues
    metrics_path: /metrics/per-object
    metric_relabel_configs:
      - {action: keep, source_labels: [__name__], regex: "rabbitmq_raft_term(_total)?"}
    static_configs:
      - targets: ["rabbitmq-1:15692", "rabbitmq-2:15692", "rabbitmq-3:15692"]
