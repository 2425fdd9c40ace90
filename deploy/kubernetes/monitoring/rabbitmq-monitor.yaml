# The job rabbitmq-queues of deploy/monitoring/prometheus.yml, for the alert about missing replicas.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: rabbitmq-queues
spec:
  namespaceSelector:
    matchNames: [kvcore-servers]
  selector:
    matchLabels: {app.kubernetes.io/name: rabbitmq}
  podMetricsEndpoints:
    - port: prometheus
      path: /metrics/per-object
      interval: 15s
      relabelings:
        - {targetLabel: job, replacement: rabbitmq-queues}
      metricRelabelings:
        - {action: keep, sourceLabels: [__name__], regex: "rabbitmq_raft_term(_total)?"}
