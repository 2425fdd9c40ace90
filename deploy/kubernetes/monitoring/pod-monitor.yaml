apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: kvcore
spec:
  # The jobs are called kvcore-node and kvcore-worker, as in the alerts and dashboards of deploy/monitoring.
  jobLabel: app.kubernetes.io/component
  selector:
    matchLabels: {app.kubernetes.io/name: kvcore}
  podMetricsEndpoints:
    - {port: http, interval: 15s}
