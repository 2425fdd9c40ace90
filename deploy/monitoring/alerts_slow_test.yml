rule_files:
  - alerts.yml

evaluation_interval: 30m

tests:
  # 0.05 % for three days are not enough, twice as many are.
  - interval: 2m
    input_series:
      - series: 'kvcore_http_request_duration_seconds_count{job="kvcore-node", instance="node-1:8000", operation="putValue", status="202"}'
        values: '0+49975x2400 119940000+49900x1200'
      - series: 'kvcore_http_request_duration_seconds_count{job="kvcore-node", instance="node-1:8000", operation="putValue", status="503"}'
        values: '0+25x2400 60000+100x1200'
    alert_rule_test:
      - {eval_time: 80h, alertname: KvcoreRequestsFailingForDays, exp_alerts: []}
      - {eval_time: 103h30m, alertname: KvcoreRequestsFailingForDays, exp_alerts: []}
    promql_expr_test:
      - eval_time: 105h
        expr: count(ALERTS{alertname="KvcoreRequestsFailingForDays", alertstate="firing"})
        exp_samples: [{value: 1}]

  - interval: 1m
    input_series:
      - series: 'kvcore_http_request_duration_seconds_count{job="kvcore-node", instance="node-1:8000", operation="putValue", status="202"}'
        values: '0+998x120'
      - series: 'kvcore_http_request_duration_seconds_count{job="kvcore-node", instance="node-1:8000", operation="putValue", status="503"}'
        values: '0+2x120'
    alert_rule_test:
      - eval_time: 2h
        alertname: KvcoreRequestsFailingForDays
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "0.2% of all operations failed in the last three days, and some in the last five minutes"
              runbook_url: docs/operate/alerts.md#kvcorerequestsfailingfordays
