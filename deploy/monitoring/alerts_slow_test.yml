rule_files:
  - alerts.yml

evaluation_interval: 30m

tests:
  # 0.05 % for three days are not enough, twice as many are.
  - interval: 5m
    input_series:
      - series: 'kvcore_http_request_duration_seconds_count{job="kvcore-node", instance="node-1:8000", operation="putValue", status="202"}'
        values: '0+49975x960 47976000+49900x480'
      - series: 'kvcore_http_request_duration_seconds_count{job="kvcore-node", instance="node-1:8000", operation="putValue", status="503"}'
        values: '0+25x960 24000+100x480'
    alert_rule_test:
      - {eval_time: 80h, alertname: KvcoreRequestsFailingForDays, exp_alerts: []}
      - {eval_time: 105h, alertname: KvcoreRequestsFailingForDays, exp_alerts: []}
      - eval_time: 106h
        alertname: KvcoreRequestsFailingForDays
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "0.1038% of all operations failed in the last three days, and some still fail"
              runbook_url: docs/operate/alerts.md#kvcorerequestsfailingfordays
