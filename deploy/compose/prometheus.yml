# The jobs of deploy/monitoring/prometheus.yml, with the containers of docker-compose.yml as targets.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: kvcore-node
    static_configs:
      - targets: ["api-1:8000", "api-2:8000", "api-3:8000"]

  - job_name: kvcore-worker
    dns_sd_configs:
      - {names: [worker], type: A, port: 8001, refresh_interval: 15s}

  - job_name: rabbitmq
    static_configs:
      - targets: ["rabbitmq-1:15692", "rabbitmq-2:15692", "rabbitmq-3:15692"]
