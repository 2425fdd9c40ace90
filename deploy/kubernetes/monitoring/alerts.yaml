# These rules need kube-state-metrics. The alerts about kvcore itself are in deploy/monitoring/alerts.yml.
# kube-state-metrics reports all namespaces, so each summary names the namespace where it is known.
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: kvcore-kubernetes
spec:
  groups:
    - name: kvcore-kubernetes
      rules:
        - alert: KvcoreBackupMissing
          expr: >
            time() - kube_cronjob_status_last_successful_time{cronjob="kvcore-backup"} >= 86400
            or absent(kube_cronjob_status_last_successful_time{cronjob="kvcore-backup"})
          for: 6h
          labels: {severity: warning}
          annotations:
            summary: No recent nightly backup is known{{ with $labels.namespace }} in {{ . }}{{ end }}. Read the log of its last Job.
        - alert: KvcoreMigrationFailed
          expr: kube_job_failed{job_name="kvcore-migrate", condition="true"} == 1
          labels: {severity: critical}
          annotations:
            summary: The migration in {{ $labels.namespace }} has failed. Read the log of the Job kvcore-migrate.
        - alert: KvcoreAutoscalerAtMaximum
          # An autoscaler whose minimum is also its maximum, as in the trial, is at its maximum without any load.
          expr: >
            kube_horizontalpodautoscaler_status_current_replicas{horizontalpodautoscaler=~"kvcore-.+"}
            >= kube_horizontalpodautoscaler_spec_max_replicas
            unless kube_horizontalpodautoscaler_spec_min_replicas == kube_horizontalpodautoscaler_spec_max_replicas
          for: 15m
          labels: {severity: warning}
          annotations:
            summary: "{{ $labels.horizontalpodautoscaler }} in {{ $labels.namespace }} cannot grow. Raise maxReplicas."
