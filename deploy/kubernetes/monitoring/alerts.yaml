# These rules need kube-state-metrics. The alerts about kvcore itself are in deploy/monitoring/alerts.yml.
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: kvcore-kubernetes
spec:
  groups:
    - name: kvcore-kubernetes
      rules:
        - alert: KvcoreBackupMissing
          expr: absent(time() - kube_cronjob_status_last_successful_time{cronjob="kvcore-backup"} < 86400)
          for: 6h
          labels: {severity: warning}
          annotations: {summary: The nightly backup is missing. Read the log of its last Job.}
        - alert: KvcoreMigrationFailed
          expr: kube_job_failed{job_name="kvcore-migrate", condition="true"} == 1
          labels: {severity: critical}
          annotations: {summary: The migration has failed. Read the log of the Job kvcore-migrate.}
        - alert: KvcoreAutoscalerAtMaximum
          expr: >
            kube_horizontalpodautoscaler_status_current_replicas{horizontalpodautoscaler=~"kvcore-.+"}
            >= kube_horizontalpodautoscaler_spec_max_replicas
          for: 15m
          labels: {severity: warning}
          annotations: {summary: "{{ $labels.horizontalpodautoscaler }} cannot grow. Raise maxReplicas."}
