# These tests pass on Prometheus 2 and 3. A range such as [5m] includes a sample that is exactly 5 minutes old only in Prometheus 2.
# So keep samples at most half a range apart, allow an alert to begin one step earlier, and compare a summary only where
# its value does not depend on that sample.
rule_files:
  - alerts.yml

evaluation_interval: 1m

tests:
  # Fires only if both nodes are down.
  - interval: 1m
    input_series:
      - series: 'up{job="kvcore-node", instance="node-1:8000"}'
        values: '0x30'
      - series: 'up{job="kvcore-node", instance="node-2:8000"}'
        values: '1x10 0x20'
    alert_rule_test:
      - {eval_time: 10m, alertname: KvcoreNoNode, exp_alerts: []}
      - {eval_time: 11m, alertname: KvcoreNoNode, exp_alerts: []}
      - eval_time: 12m
        alertname: KvcoreNoNode
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: Prometheus cannot reach any API node
              runbook_url: docs/operate/alerts.md#kvcorenonode

  # Also fires without any target.
  - interval: 1m
    input_series: []
    alert_rule_test:
      - {eval_time: 0m, alertname: KvcoreNoNode, exp_alerts: []}
      - eval_time: 1m
        alertname: KvcoreNoNode
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: Prometheus cannot reach any API node
              runbook_url: docs/operate/alerts.md#kvcorenonode

  # Does not fire for a node that responds to every other scrape.
  - interval: 1m
    input_series:
      - series: 'up{job="kvcore-node", instance="node-1:8000"}'
        values: '1 0 1 0 1 0 0 0 0'
    alert_rule_test:
      - {eval_time: 4m, alertname: KvcoreNodeDown, exp_alerts: []}
      - {eval_time: 6m, alertname: KvcoreNodeDown, exp_alerts: []}
      - eval_time: 7m
        alertname: KvcoreNodeDown
        exp_alerts:
          - exp_labels: {instance: "node-1:8000", job: kvcore-node, severity: warning}
            exp_annotations:
              summary: The node node-1:8000 has not responded for two minutes
              runbook_url: docs/operate/alerts.md#kvcorenodedown

  - interval: 1m
    input_series:
      - series: 'up{job="kvcore-worker", instance="worker-1:8001"}'
        values: '1 0 1 0 1 0 0 0 0'
    alert_rule_test:
      - {eval_time: 4m, alertname: KvcoreWorkerDown, exp_alerts: []}
      - {eval_time: 6m, alertname: KvcoreWorkerDown, exp_alerts: []}
      - eval_time: 7m
        alertname: KvcoreWorkerDown
        exp_alerts:
          - exp_labels: {instance: "worker-1:8001", job: kvcore-worker, severity: warning}
            exp_annotations:
              summary: The worker worker-1:8001 has not responded for two minutes
              runbook_url: docs/operate/alerts.md#kvcoreworkerdown

  # Does not fire for a target with metrics of kvcore.
  - interval: 1m
    input_series:
      - series: 'up{job="kvcore-node", instance="node-1:8000"}'
        values: '1x30'
      - series: 'kvcore_build_info{job="kvcore-node", instance="node-1:8000", version="1.0.0", python="3.13.0"}'
        values: '1x10 stale'
    alert_rule_test:
      - {eval_time: 10m, alertname: KvcoreMetricsMissing, exp_alerts: []}
      - {eval_time: 15m, alertname: KvcoreMetricsMissing, exp_alerts: []}
      - eval_time: 16m
        alertname: KvcoreMetricsMissing
        exp_alerts:
          - exp_labels: {instance: "node-1:8000", job: kvcore-node, severity: warning}
            exp_annotations:
              summary: node-1:8000 responds to Prometheus, but not with metrics of kvcore
              runbook_url: docs/operate/alerts.md#kvcoremetricsmissing

  - interval: 1m
    input_series:
      - series: 'kvcore_ready{job="kvcore-node", instance="node-1:8000"}'
        values: '0x3 1 0x10'
    alert_rule_test:
      - {eval_time: 3m, alertname: KvcoreNotReady, exp_alerts: []}
      - {eval_time: 9m, alertname: KvcoreNotReady, exp_alerts: []}
      - eval_time: 10m
        alertname: KvcoreNotReady
        exp_alerts:
          - exp_labels: {instance: "node-1:8000", job: kvcore-node, severity: warning}
            exp_annotations:
              summary: node-1:8000 has been starting or stopping for five minutes
              runbook_url: docs/operate/alerts.md#kvcorenotready

  # Allows two restarts.
  - interval: 1m
    input_series:
      - series: 'process_start_time_seconds{job="kvcore-node", instance="node-1:8000"}'
        values: '100x5 200x5 300x5 400x5'
    alert_rule_test:
      - {eval_time: 14m, alertname: KvcoreRestarting, exp_alerts: []}
      - {eval_time: 17m, alertname: KvcoreRestarting, exp_alerts: []}
      - eval_time: 18m
        alertname: KvcoreRestarting
        exp_alerts:
          - exp_labels: {instance: "node-1:8000", job: kvcore-node, severity: warning}
            exp_annotations:
              summary: node-1:8000 started 3 times within half an hour
              runbook_url: docs/operate/alerts.md#kvcorerestarting

  # Allows an update that takes up to an hour.
  - interval: 5m
    input_series:
      - series: 'kvcore_build_info{job="kvcore-node", instance="node-1:8000", version="1.0.0", python="3.13.0"}'
        values: '1x30'
      - series: 'kvcore_build_info{job="kvcore-node", instance="node-2:8000", version="1.0.0", python="3.12.1"}'
        values: '1x5 stale'
      - series: 'kvcore_build_info{job="kvcore-node", instance="node-2:8000", version="1.1.0", python="3.12.1"}'
        values: '_x6 1x30'
    alert_rule_test:
      - {eval_time: 25m, alertname: KvcoreBuildsDiffer, exp_alerts: []}
      - {eval_time: 89m, alertname: KvcoreBuildsDiffer, exp_alerts: []}
      - eval_time: 90m
        alertname: KvcoreBuildsDiffer
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "2 versions of kvcore have been running side by side for an hour"
              runbook_url: docs/operate/alerts.md#kvcorebuildsdiffer

  - interval: 5m
    input_series:
      - series: 'process_resident_memory_bytes{job="kvcore-node", instance="node-1:8000"}'
        values: '1610612736x6 2147483648x6'
    alert_rule_test:
      - {eval_time: 30m, alertname: KvcoreMemory, exp_alerts: []}
      - {eval_time: 49m, alertname: KvcoreMemory, exp_alerts: []}
      - eval_time: 50m
        alertname: KvcoreMemory
        exp_alerts:
          - exp_labels: {instance: "node-1:8000", job: kvcore-node, severity: warning}
            exp_annotations:
              summary: node-1:8000 has been using 2GiB of memory for 15 minutes
              runbook_url: docs/operate/alerts.md#kvcorememory

  - interval: 1m
    input_series:
      - series: 'process_open_fds{job="kvcore-node", instance="node-1:8000"}'
        values: '800x10 801x10'
      - series: 'process_max_fds{job="kvcore-node", instance="node-1:8000"}'
        values: '1000x20'
    alert_rule_test:
      - {eval_time: 10m, alertname: KvcoreFilesRunningOut, exp_alerts: []}
      - {eval_time: 15m, alertname: KvcoreFilesRunningOut, exp_alerts: []}
      - eval_time: 16m
        alertname: KvcoreFilesRunningOut
        exp_alerts:
          - exp_labels: {instance: "node-1:8000", job: kvcore-node, severity: warning}
            exp_annotations:
              summary: node-1:8000 uses 80.1% of the files that it may open
              runbook_url: docs/operate/alerts.md#kvcorefilesrunningout

  - interval: 1m
    input_series:
      - series: 'kvcore_clock_ahead_seconds{job="kvcore-node", instance="node-1:8000"}'
        values: '5x10 5.5x10'
    alert_rule_test:
      - {eval_time: 10m, alertname: KvcoreClockAhead, exp_alerts: []}
      - {eval_time: 15m, alertname: KvcoreClockAhead, exp_alerts: []}
      - eval_time: 16m
        alertname: KvcoreClockAhead
        exp_alerts:
          - exp_labels: {instance: "node-1:8000", job: kvcore-node, severity: warning}
            exp_annotations:
              summary: Versions are 5.5s ahead of the clock of node-1:8000
              runbook_url: docs/operate/alerts.md#kvcoreclockahead

  # A certificate and its key are not replaced at the same moment.
  - interval: 1m
    input_series:
      - series: 'kvcore_broken_files{job="kvcore-node", instance="node-1:8000"}'
        values: '0 1 0x8 1x10 0x5'
    alert_rule_test:
      - {eval_time: 14m, alertname: KvcoreFileBroken, exp_alerts: []}
      - eval_time: 17m
        alertname: KvcoreFileBroken
        exp_alerts:
          - exp_labels: {instance: "node-1:8000", job: kvcore-node, severity: warning}
            exp_annotations:
              summary: node-1:8000 cannot use a replaced certificate or secret, and still uses the old one
              runbook_url: docs/operate/alerts.md#kvcorefilebroken
      - {eval_time: 23m, alertname: KvcoreFileBroken, exp_alerts: []}

  # Ends when the warning is gone.
  - interval: 1m
    input_series:
      - series: 'kvcore_backend_warnings{job="kvcore-node", instance="node-1:8000", tier="store"}'
        values: '0x10 1x5 0x10'
    alert_rule_test:
      - {eval_time: 11m, alertname: KvcoreServerDanger, exp_alerts: []}
      - eval_time: 12m
        alertname: KvcoreServerDanger
        exp_alerts:
          - exp_labels: {tier: store, severity: warning}
            exp_annotations:
              summary: The store reports damage, a problem with backups, or another danger to its data
              runbook_url: docs/operate/alerts.md#kvcoreserverdanger
      - {eval_time: 18m, alertname: KvcoreServerDanger, exp_alerts: []}

  # Ends an hour after the last error.
  - interval: 1m
    input_series:
      - series: 'kvcore_auth_file_errors_total{job="kvcore-node", instance="node-1:8000"}'
        values: '0x10 1x80'
    alert_rule_test:
      - {eval_time: 10m, alertname: KvcoreAuthFileBroken, exp_alerts: []}
      - eval_time: 11m
        alertname: KvcoreAuthFileBroken
        exp_alerts:
          - exp_labels: {instance: "node-1:8000", job: kvcore-node, severity: warning}
            exp_annotations:
              summary: node-1:8000 cannot read its changed file of tokens or keys, and still uses the old content
              runbook_url: docs/operate/alerts.md#kvcoreauthfilebroken
      - {eval_time: 72m, alertname: KvcoreAuthFileBroken, exp_alerts: []}

  # Fires for the process with the certificate, and ends with the renewal.
  - interval: 1m
    input_series:
      - series: 'kvcore_expiring{job="kvcore-worker", instance="worker-1:8001", kind="certificate"}'
        values: '0x9 1x89 0x10'
      - series: 'kvcore_expiring{job="kvcore-node", instance="node-1:8000", kind="certificate"}'
        values: '0x110'
    alert_rule_test:
      - {eval_time: 24m, alertname: KvcoreCertificateExpiring, exp_alerts: []}
      - eval_time: 25m
        alertname: KvcoreCertificateExpiring
        exp_alerts:
          - exp_labels: {instance: "worker-1:8001", job: kvcore-worker, kind: certificate, severity: warning}
            exp_annotations:
              summary: A certificate of worker-1:8001 expires soon or has expired
              runbook_url: docs/operate/alerts.md#kvcorecertificateexpiring
      - {eval_time: 90m, alertname: KvcoreTokenExpiring, exp_alerts: []}
      - {eval_time: 100m, alertname: KvcoreCertificateExpiring, exp_alerts: []}

  # A token of one hour raises no alert. Otherwise there is one alert for all nodes, which ends with the revocation.
  - interval: 1m
    input_series:
      - series: 'kvcore_expiring{job="kvcore-node", instance="node-1:8000", kind="token"}'
        values: '1x60 0x8 1x79 0x10'
      - series: 'kvcore_expiring{job="kvcore-node", instance="node-2:8000", kind="token"}'
        values: '1x60 0x8 1x79 0x10'
    alert_rule_test:
      - {eval_time: 60m, alertname: KvcoreTokenExpiring, exp_alerts: []}
      - eval_time: 135m
        alertname: KvcoreTokenExpiring
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: A token expires within 7 days
              runbook_url: docs/operate/alerts.md#kvcoretokenexpiring
      - {eval_time: 135m, alertname: KvcoreCertificateExpiring, exp_alerts: []}
      - {eval_time: 150m, alertname: KvcoreTokenExpiring, exp_alerts: []}

  # One request in the 10th minute raises no alert. A job that runs every five minutes from the 40th to the 60th does.
  - interval: 1m
    input_series:
      - series: 'kvcore_expired_token_refusals_total{job="kvcore-node", instance="node-1:8000"}'
        values: '0x9 1x29 2x4 3x4 4x4 5x4 6x20'
    alert_rule_test:
      - {eval_time: 14m, alertname: KvcoreExpiredTokenInUse, exp_alerts: []}
      - {eval_time: 25m, alertname: KvcoreExpiredTokenInUse, exp_alerts: []}
      - eval_time: 55m
        alertname: KvcoreExpiredTokenInUse
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: A program keeps sending an expired token, most recently within the last six minutes
              runbook_url: docs/operate/alerts.md#kvcoreexpiredtokeninuse
      - {eval_time: 66m, alertname: KvcoreExpiredTokenInUse, exp_alerts: []}

  # Fires at 1.5 %, not at 1.4 %, and ends when requests succeed again.
  - interval: 1m
    input_series:
      - series: 'kvcore_http_request_duration_seconds_count{job="kvcore-node", instance="node-1:8000", operation="getValue", status="200"}'
        values: '0+986x70 69020+985x200'
      - series: 'kvcore_http_request_duration_seconds_count{job="kvcore-node", instance="node-1:8000", operation="getValue", status="503"}'
        values: '0+14x70 980+15x90 2330x60'
    alert_rule_test:
      - {eval_time: 70m, alertname: KvcoreRequestsFailing, exp_alerts: []}
      - {eval_time: 98m, alertname: KvcoreRequestsFailing, exp_alerts: []}
      - eval_time: 140m
        alertname: KvcoreRequestsFailing
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: "1.5% of all operations failed in the last hour, and they still fail"
              runbook_url: docs/operate/alerts.md#kvcorerequestsfailing
      - {eval_time: 162m, alertname: KvcoreRequestsFailing, exp_alerts: []}
    promql_expr_test:
      - eval_time: 100m
        expr: count(ALERTS{alertname="KvcoreRequestsFailing", alertstate="firing"})
        exp_samples: [{value: 1}]

  # Counts operations of batches, but not status 501.
  - interval: 1m
    input_series:
      - series: 'kvcore_http_request_duration_seconds_count{job="kvcore-node", instance="node-1:8000", operation="runBatch", status="200"}'
        values: '0+10x120'
      - series: 'kvcore_http_request_duration_seconds_count{job="kvcore-node", instance="node-1:8000", operation="listKeys", status="501"}'
        values: '0+300x120'
      - series: 'kvcore_batch_operations_total{job="kvcore-node", instance="node-1:8000", operation="put", status="200"}'
        values: '0+1000x120'
      - series: 'kvcore_batch_operations_total{job="kvcore-node", instance="node-1:8000", operation="put", status="503"}'
        values: '0x10 0+100x110'
    alert_rule_test:
      - {eval_time: 10m, alertname: KvcoreRequestsFailing, exp_alerts: []}
      - {eval_time: 17m, alertname: KvcoreRequestsFailing, exp_alerts: []}
      - eval_time: 18m
        alertname: KvcoreRequestsFailing
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: "2.33% of all operations failed in the last hour, and they still fail"
              runbook_url: docs/operate/alerts.md#kvcorerequestsfailing

  # Does not fire with very few requests.
  - interval: 1m
    input_series:
      - series: 'kvcore_http_request_duration_seconds_count{job="kvcore-node", instance="node-1:8000", operation="getValue", status="200"}'
        values: '0+5x120'
      - series: 'kvcore_http_request_duration_seconds_count{job="kvcore-node", instance="node-1:8000", operation="getValue", status="503"}'
        values: '0x60 1x60'
    alert_rule_test:
      - {eval_time: 63m, alertname: KvcoreRequestsFailing, exp_alerts: []}
      - {eval_time: 90m, alertname: KvcoreRequestsFailing, exp_alerts: []}

  # Fires at 0.8 %, not at 0.5 %.
  - interval: 1m
    input_series:
      - series: 'kvcore_http_request_duration_seconds_count{job="kvcore-node", instance="node-1:8000", operation="putValue", status="202"}'
        values: '0+995x400 398992+992x150'
      - series: 'kvcore_http_request_duration_seconds_count{job="kvcore-node", instance="node-1:8000", operation="putValue", status="503"}'
        values: '0+5x400 2008+8x150'
    alert_rule_test:
      - {eval_time: 400m, alertname: KvcoreRequestsFailingForHours, exp_alerts: []}
      - {eval_time: 520m, alertname: KvcoreRequestsFailingForHours, exp_alerts: []}
    promql_expr_test:
      - eval_time: 525m
        expr: count(ALERTS{alertname="KvcoreRequestsFailingForHours", alertstate="firing"})
        exp_samples: [{value: 1}]

  - interval: 1m
    input_series:
      - series: 'kvcore_http_request_duration_seconds_count{job="kvcore-node", instance="node-1:8000", operation="putValue", status="202"}'
        values: '0+992x20'
      - series: 'kvcore_http_request_duration_seconds_count{job="kvcore-node", instance="node-1:8000", operation="putValue", status="503"}'
        values: '0+8x20'
    alert_rule_test:
      - eval_time: 20m
        alertname: KvcoreRequestsFailingForHours
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: "0.8% of all operations failed in the last six hours, and some in the last five minutes"
              runbook_url: docs/operate/alerts.md#kvcorerequestsfailingforhours

  # Does not fire if all requests take less than a second.
  - interval: 1m
    input_series:
      - series: 'kvcore_http_request_duration_seconds_bucket{job="kvcore-node", instance="node-1:8000", operation="getValue", status="200", le="0.5"}'
        values: '0+900x60'
      - series: 'kvcore_http_request_duration_seconds_bucket{job="kvcore-node", instance="node-1:8000", operation="getValue", status="200", le="1.0"}'
        values: '0+1000x20 20900+900x40'
      - series: 'kvcore_http_request_duration_seconds_bucket{job="kvcore-node", instance="node-1:8000", operation="getValue", status="200", le="2.5"}'
        values: '0+1000x60'
      - series: 'kvcore_http_request_duration_seconds_bucket{job="kvcore-node", instance="node-1:8000", operation="getValue", status="200", le="+Inf"}'
        values: '0+1000x60'
      - series: 'kvcore_http_request_duration_seconds_count{job="kvcore-node", instance="node-1:8000", operation="getValue", status="200"}'
        values: '0+1000x60'
    alert_rule_test:
      - {eval_time: 20m, alertname: KvcoreSlow, exp_alerts: []}
      - {eval_time: 30m, alertname: KvcoreSlow, exp_alerts: []}
      - eval_time: 31m
        alertname: KvcoreSlow
        exp_alerts:
          - exp_labels: {operation: getValue, severity: warning}
            exp_annotations:
              summary: "1 % of the getValue requests take longer than 2.35s"
              runbook_url: docs/operate/alerts.md#kvcoreslow

  # Ignores rate limits, which have another alert.
  - interval: 1m
    input_series:
      - series: 'kvcore_http_limited_total{job="kvcore-node", instance="node-1:8000", limit="connections"}'
        values: '0x10 0+6x20'
      - series: 'kvcore_http_limited_total{job="kvcore-node", instance="node-1:8000", limit="token-rate"}'
        values: '0+50x30'
    alert_rule_test:
      - {eval_time: 10m, alertname: KvcoreAtLimit, exp_alerts: []}
      - {eval_time: 16m, alertname: KvcoreAtLimit, exp_alerts: []}
      - eval_time: 17m
        alertname: KvcoreAtLimit
        exp_alerts:
          - exp_labels: {instance: "node-1:8000", job: kvcore-node, limit: connections, severity: warning}
            exp_annotations:
              summary: node-1:8000 refuses 0.10 requests per second because of its limit connections
              runbook_url: docs/operate/alerts.md#kvcoreatlimit
      - {eval_time: 30m, alertname: KvcoreRateLimited, exp_alerts: []}

  # Allows one refused request per second.
  - interval: 1m
    input_series:
      - series: 'kvcore_http_limited_total{job="kvcore-node", instance="node-1:8000", limit="token-rate"}'
        values: '0+60x20 1200+120x40'
    alert_rule_test:
      - {eval_time: 20m, alertname: KvcoreRateLimited, exp_alerts: []}
      - {eval_time: 36m, alertname: KvcoreRateLimited, exp_alerts: []}
      - eval_time: 38m
        alertname: KvcoreRateLimited
        exp_alerts:
          - exp_labels: {limit: token-rate, severity: warning}
            exp_annotations:
              summary: "2.00 requests per second are refused because of the limit token-rate"
              runbook_url: docs/operate/alerts.md#kvcoreratelimited

  # Fires below half of the usual ratio.
  - interval: 5m
    input_series:
      - series: 'kvcore_cache_reads_total{job="kvcore-node", instance="node-1:8000", result="hit"}'
        values: '0+9000x288 2592000+4600x12 2647200+2000x24'
      - series: 'kvcore_cache_reads_total{job="kvcore-node", instance="node-1:8000", result="miss"}'
        values: '0+1000x288 288000+5400x12 352800+8000x24'
    alert_rule_test:
      - {eval_time: 1500m, alertname: KvcoreHitRatioCollapsed, exp_alerts: []}
      - {eval_time: 1529m, alertname: KvcoreHitRatioCollapsed, exp_alerts: []}
      - eval_time: 1530m
        alertname: KvcoreHitRatioCollapsed
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: The cache hit ratio has fallen to 20%, less than half of the last day's
              runbook_url: docs/operate/alerts.md#kvcorehitratiocollapsed

  # A process that waits for its store does not blame the cache or the queue.
  - interval: 1m
    input_series:
      - series: 'kvcore_ready{job="kvcore-node", instance="node-1:8000"}'
        values: '0x25'
      - series: 'kvcore_cache_invalidation_lag_seconds{job="kvcore-node", instance="node-1:8000"}'
        values: '0+60x25'
      - series: 'kvcore_breaker_open{job="kvcore-node", instance="node-1:8000", tier="cache"}'
        values: '1x25'
      - series: 'kvcore_breaker_transitions_total{job="kvcore-node", instance="node-1:8000", tier="cache", state="half-open"}'
        values: '0+100x25'
      - series: 'kvcore_breaker_open{job="kvcore-node", instance="node-1:8000", tier="queue"}'
        values: '1x25'
      - series: 'kvcore_breaker_transitions_total{job="kvcore-node", instance="node-1:8000", tier="queue", state="half-open"}'
        values: '0+100x25'
    alert_rule_test:
      - {eval_time: 20m, alertname: KvcoreCacheDown, exp_alerts: []}
      - {eval_time: 20m, alertname: KvcoreQueueDown, exp_alerts: []}
      - {eval_time: 20m, alertname: KvcoreInvalidationLag, exp_alerts: []}

  # Ignores an open breaker without requests.
  - interval: 1m
    input_series:
      - series: 'kvcore_breaker_open{job="kvcore-node", instance="node-1:8000", tier="cache"}'
        values: '0x5 1x20'
      - series: 'kvcore_breaker_transitions_total{job="kvcore-node", instance="node-1:8000", tier="cache", state="half-open"}'
        values: '0x5 100+100x20'
    alert_rule_test:
      - {eval_time: 5m, alertname: KvcoreCacheDown, exp_alerts: []}
      - {eval_time: 7m, alertname: KvcoreCacheDown, exp_alerts: []}
      - eval_time: 8m
        alertname: KvcoreCacheDown
        exp_alerts:
          - exp_labels: {severity: warning, tier: cache}
            exp_annotations:
              summary: "Processes that cannot reach the cache: 1. Reads come from the store"
              runbook_url: docs/operate/alerts.md#kvcorecachedown

  - interval: 1m
    input_series:
      - series: 'kvcore_breaker_open{job="kvcore-node", instance="node-1:8000", tier="cache"}'
        values: '0x5 1x20'
      - series: 'kvcore_breaker_transitions_total{job="kvcore-node", instance="node-1:8000", tier="cache", state="half-open"}'
        values: '7x25'
      - series: 'kvcore_breaker_open{job="kvcore-node", instance="node-1:8000", tier="queue"}'
        values: '0x5 1x20'
      - series: 'kvcore_breaker_transitions_total{job="kvcore-node", instance="node-1:8000", tier="queue", state="half-open"}'
        values: '7x25'
      - series: 'kvcore_breaker_open{job="kvcore-node", instance="node-1:8000", tier="store"}'
        values: '0x5 1x20'
      - series: 'kvcore_breaker_transitions_total{job="kvcore-node", instance="node-1:8000", tier="store", state="half-open"}'
        values: '7x25'
    alert_rule_test:
      - {eval_time: 20m, alertname: KvcoreCacheDown, exp_alerts: []}
      - {eval_time: 20m, alertname: KvcoreQueueDown, exp_alerts: []}
      - {eval_time: 20m, alertname: KvcoreStoreDown, exp_alerts: []}

  - interval: 1m
    input_series:
      - series: 'kvcore_breaker_open{job="kvcore-node", instance="node-1:8000", tier="queue"}'
        values: '0x5 1x20'
      - series: 'kvcore_breaker_transitions_total{job="kvcore-node", instance="node-1:8000", tier="queue", state="half-open"}'
        values: '0x5 100+100x20'
    alert_rule_test:
      - {eval_time: 5m, alertname: KvcoreQueueDown, exp_alerts: []}
      - {eval_time: 7m, alertname: KvcoreQueueDown, exp_alerts: []}
      - eval_time: 8m
        alertname: KvcoreQueueDown
        exp_alerts:
          - exp_labels: {severity: warning, tier: queue}
            exp_annotations:
              summary: "Processes that cannot reach the queue: 1. Writes go directly to the store"
              runbook_url: docs/operate/alerts.md#kvcorequeuedown

  - interval: 1m
    input_series:
      - series: 'kvcore_breaker_open{job="kvcore-node", instance="node-1:8000", tier="store"}'
        values: '0x5 1x20'
      - series: 'kvcore_breaker_transitions_total{job="kvcore-node", instance="node-1:8000", tier="store", state="half-open"}'
        values: '0x5 100+100x20'
    alert_rule_test:
      - {eval_time: 5m, alertname: KvcoreStoreDown, exp_alerts: []}
      - {eval_time: 6m, alertname: KvcoreStoreDown, exp_alerts: []}
      - eval_time: 7m
        alertname: KvcoreStoreDown
        exp_alerts:
          - exp_labels: {severity: critical, tier: store}
            exp_annotations:
              summary: "Processes that cannot read from the store or cannot write to it: 1"
              runbook_url: docs/operate/alerts.md#kvcorestoredown

  # Fires above 5 %, and does not count calls that were refused because the tier was busy.
  - interval: 1m
    input_series:
      - series: 'kvcore_backend_call_duration_seconds_count{job="kvcore-node", instance="node-1:8000", tier="store", operation="apply", outcome="ok"}'
        values: '0+95x30 2850+90x30'
      - series: 'kvcore_backend_call_duration_seconds_count{job="kvcore-node", instance="node-1:8000", tier="store", operation="apply", outcome="timeout"}'
        values: '0+5x30 150+10x30'
      - series: 'kvcore_backend_call_duration_seconds_count{job="kvcore-node", instance="node-1:8000", tier="queue", operation="publish", outcome="ok"}'
        values: '0+50x60'
      - series: 'kvcore_backend_call_duration_seconds_count{job="kvcore-node", instance="node-1:8000", tier="queue", operation="publish", outcome="overloaded"}'
        values: '0+50x60'
    alert_rule_test:
      - {eval_time: 30m, alertname: KvcoreBackendErrors, exp_alerts: []}
      - {eval_time: 41m, alertname: KvcoreBackendErrors, exp_alerts: []}
      - eval_time: 42m
        alertname: KvcoreBackendErrors
        exp_alerts:
          - exp_labels: {operation: apply, severity: warning, tier: store}
            exp_annotations:
              summary: "10% of the apply calls to the store fail"
              runbook_url: docs/operate/alerts.md#kvcorebackenderrors

  - interval: 1m
    input_series:
      - series: 'kvcore_backend_connections{job="kvcore-node", instance="node-1:8000", tier="store", state="in-use"}'
        values: '7x10 8x10'
      - series: 'kvcore_backend_connections{job="kvcore-node", instance="node-1:8000", tier="store", state="open"}'
        values: '8x20'
      - series: 'kvcore_backend_connections_limit{job="kvcore-node", instance="node-1:8000", tier="store"}'
        values: '8x20'
    alert_rule_test:
      - {eval_time: 10m, alertname: KvcorePoolExhausted, exp_alerts: []}
      - {eval_time: 15m, alertname: KvcorePoolExhausted, exp_alerts: []}
      - eval_time: 16m
        alertname: KvcorePoolExhausted
        exp_alerts:
          - exp_labels: {instance: "node-1:8000", job: kvcore-node, severity: warning, tier: store}
            exp_annotations:
              summary: node-1:8000 is using all of its 8 connections to the store
              runbook_url: docs/operate/alerts.md#kvcorepoolexhausted

  # Fires only without any worker.
  - interval: 1m
    input_series:
      - series: 'kvcore_breaker_open{job="kvcore-node", instance="node-1:8000", tier="queue"}'
        values: '0x30'
      - series: 'kvcore_queue_consumers{job="kvcore-worker", instance="worker-1:8001", channel="writes"}'
        values: '1x10 stale'
      - series: 'kvcore_queue_consumers{job="kvcore-worker", instance="worker-1:8001", channel="refreshes"}'
        values: '1x30'
    alert_rule_test:
      - {eval_time: 10m, alertname: KvcoreNoWorker, exp_alerts: []}
      - {eval_time: 12m, alertname: KvcoreNoWorker, exp_alerts: []}
      - eval_time: 13m
        alertname: KvcoreNoWorker
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: No worker reads from the queue, so accepted writes do not reach the store
              runbook_url: docs/operate/alerts.md#kvcorenoworker

  # Does not fire if the queue is down, or if there is no queue.
  - interval: 1m
    input_series:
      - series: 'kvcore_breaker_open{job="kvcore-node", instance="node-1:8000", tier="queue"}'
        values: '1x30'
      - series: 'kvcore_breaker_open{job="kvcore-node", instance="node-1:8000", tier="store"}'
        values: '0x30'
    alert_rule_test:
      - {eval_time: 20m, alertname: KvcoreNoWorker, exp_alerts: []}

  # Does not fire for a short wait, and ends with a long one.
  - interval: 1m
    input_series:
      - series: 'kvcore_waiting_for_workers{job="kvcore-node", instance="node-1:8000"}'
        values: '0 0 1 0 0 1 1 1 0'
      - series: 'kvcore_waiting_for_workers{job="kvcore-node", instance="node-2:8000"}'
        values: '0x8'
    alert_rule_test:
      - {eval_time: 2m, alertname: KvcoreWaitingForWorkers, exp_alerts: []}
      - eval_time: 6m
        alertname: KvcoreWaitingForWorkers
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: "Nodes on which listings and transactions fail until the workers have stored all queued writes: 1"
              runbook_url: docs/operate/alerts.md#kvcorewaitingforworkers
      - {eval_time: 8m, alertname: KvcoreWaitingForWorkers, exp_alerts: []}

  - interval: 1m
    input_series:
      - series: 'kvcore_lag_oldest_seconds{job="kvcore-worker", instance="worker-1:8001"}'
        values: '60x10 70x10'
      - series: 'kvcore_lag_oldest_seconds{job="kvcore-worker", instance="worker-2:8001"}'
        values: '0x20'
    alert_rule_test:
      - {eval_time: 10m, alertname: KvcoreLagOldest, exp_alerts: []}
      - {eval_time: 12m, alertname: KvcoreLagOldest, exp_alerts: []}
      - eval_time: 13m
        alertname: KvcoreLagOldest
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: A write that was accepted 1m 10s ago has not reached the store
              runbook_url: docs/operate/alerts.md#kvcorelagoldest

  - interval: 1m
    input_series:
      - series: 'kvcore_lag_seconds_bucket{job="kvcore-worker", instance="worker-1:8001", le="5.0"}'
        values: '0+980x60'
      - series: 'kvcore_lag_seconds_bucket{job="kvcore-worker", instance="worker-1:8001", le="10.0"}'
        values: '0+1000x20 20980+980x40'
      - series: 'kvcore_lag_seconds_bucket{job="kvcore-worker", instance="worker-1:8001", le="30.0"}'
        values: '0+1000x60'
      - series: 'kvcore_lag_seconds_bucket{job="kvcore-worker", instance="worker-1:8001", le="+Inf"}'
        values: '0+1000x60'
    alert_rule_test:
      - {eval_time: 20m, alertname: KvcoreLagHigh, exp_alerts: []}
      - {eval_time: 30m, alertname: KvcoreLagHigh, exp_alerts: []}
      - eval_time: 32m
        alertname: KvcoreLagHigh
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "1 % of the accepted writes took longer than 20s to reach the store"
              runbook_url: docs/operate/alerts.md#kvcorelaghigh

  - interval: 1m
    input_series:
      - series: 'kvcore_change_delay_seconds_bucket{job="kvcore-node", instance="node-1:8000", le="5.0"}'
        values: '0+1000x20 20980+980x40'
      - series: 'kvcore_change_delay_seconds_bucket{job="kvcore-node", instance="node-1:8000", le="10.0"}'
        values: '0+1000x60'
      - series: 'kvcore_change_delay_seconds_bucket{job="kvcore-node", instance="node-1:8000", le="+Inf"}'
        values: '0+1000x60'
    alert_rule_test:
      - {eval_time: 30m, alertname: KvcoreChangesLate, exp_alerts: []}
      - eval_time: 32m
        alertname: KvcoreChangesLate
        exp_alerts:
          - exp_labels: {instance: "node-1:8000", job: kvcore-node, severity: warning}
            exp_annotations:
              summary: "1 % of the changes took longer than 7.5s to reach node-1:8000"
              runbook_url: docs/operate/alerts.md#kvcorechangeslate

  # Does not fire while the number of messages falls.
  - interval: 1m
    input_series:
      - series: 'kvcore_queue_messages{job="kvcore-worker", instance="worker-1:8001", channel="writes", state="waiting"}'
        values: '30000-100x60 24000+100x60'
    alert_rule_test:
      - {eval_time: 60m, alertname: KvcoreQueueGrowing, exp_alerts: []}
      - {eval_time: 71m, alertname: KvcoreQueueGrowing, exp_alerts: []}
      - eval_time: 72m
        alertname: KvcoreQueueGrowing
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "25100 messages wait in the queue, and the number is growing"
              runbook_url: docs/operate/alerts.md#kvcorequeuegrowing

  # Does not fire with few messages.
  - interval: 1m
    input_series:
      - series: 'kvcore_queue_messages{job="kvcore-worker", instance="worker-1:8001", channel="writes", state="waiting"}'
        values: '0+20x50 1000x10'
    alert_rule_test:
      - {eval_time: 50m, alertname: KvcoreQueueGrowing, exp_alerts: []}
      - {eval_time: 60m, alertname: KvcoreQueueGrowing, exp_alerts: []}

  - interval: 1m
    input_series:
      - series: 'kvcore_queue_messages{job="kvcore-worker", instance="worker-1:8001", channel="writes", state="waiting"}'
        values: '800000x10 800001x10'
    alert_rule_test:
      - {eval_time: 10m, alertname: KvcoreQueueNearlyFull, exp_alerts: []}
      - {eval_time: 15m, alertname: KvcoreQueueNearlyFull, exp_alerts: []}
      - eval_time: 16m
        alertname: KvcoreQueueNearlyFull
        exp_alerts:
          - exp_labels: {channel: writes, severity: critical}
            exp_annotations:
              summary: "800001 messages wait in the channel writes. At queue.rabbitmq.max_length, writes are refused"
              runbook_url: docs/operate/alerts.md#kvcorequeuenearlyfull

  # NaN comes from a worker that cannot ask the queue.
  - interval: 1m
    input_series:
      - series: 'kvcore_queue_dead_letters{job="kvcore-worker", instance="worker-1:8001"}'
        values: '0x3 NaN NaN 2x5'
    alert_rule_test:
      - {eval_time: 4m, alertname: KvcoreDeadLetters, exp_alerts: []}
      - {eval_time: 6m, alertname: KvcoreDeadLetters, exp_alerts: []}
      - eval_time: 7m
        alertname: KvcoreDeadLetters
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "2 accepted writes are dead letters"
              runbook_url: docs/operate/alerts.md#kvcoredeadletters

  - interval: 1m
    input_series:
      - series: 'kvcore_mutations_total{job="kvcore-worker", instance="worker-1:8001", apply_status="rejected"}'
        values: '0x10 1x30'
      - series: 'kvcore_mutations_total{job="kvcore-worker", instance="worker-1:8001", apply_status="applied"}'
        values: '0+100x40'
    alert_rule_test:
      - {eval_time: 10m, alertname: KvcoreMutationsRejected, exp_alerts: []}
      - eval_time: 11m
        alertname: KvcoreMutationsRejected
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: The store rejected about 1 writes in the last 15 minutes
              runbook_url: docs/operate/alerts.md#kvcoremutationsrejected
      - {eval_time: 27m, alertname: KvcoreMutationsRejected, exp_alerts: []}

  - interval: 1m
    input_series:
      - series: 'kvcore_writes_queue_bypassed_total{job="kvcore-node", instance="node-1:8000"}'
        values: '0x10 60+60x20'
    alert_rule_test:
      - {eval_time: 10m, alertname: KvcoreWritesPastQueue, exp_alerts: []}
      - {eval_time: 15m, alertname: KvcoreWritesPastQueue, exp_alerts: []}
      - eval_time: 16m
        alertname: KvcoreWritesPastQueue
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "1.00 writes per second bypass the queue, because it does not respond"
              runbook_url: docs/operate/alerts.md#kvcorewritespastqueue

  - interval: 1m
    input_series:
      - series: 'kvcore_task_crashes_total{job="kvcore-node", instance="node-1:8000", task="connections"}'
        values: '0x5 1x30'
    alert_rule_test:
      - {eval_time: 5m, alertname: KvcoreTaskCrashed, exp_alerts: []}
      - {eval_time: 25m, alertname: KvcoreTaskCrashed, exp_alerts: []}
      - eval_time: 7m
        alertname: KvcoreTaskCrashed
        exp_alerts:
          - exp_labels: {instance: "node-1:8000", job: kvcore-node, task: connections, severity: warning}
            exp_annotations:
              summary: The background task connections of node-1:8000 has crashed
              runbook_url: docs/operate/alerts.md#kvcoretaskcrashed

  - interval: 1m
    input_series:
      - series: 'kvcore_history_dropped_bytes_total{job="kvcore-node", instance="node-1:8000"}'
        values: '0x5 500x80'
    alert_rule_test:
      - {eval_time: 5m, alertname: KvcoreHistoryFull, exp_alerts: []}
      - {eval_time: 70m, alertname: KvcoreHistoryFull, exp_alerts: []}
      - eval_time: 7m
        alertname: KvcoreHistoryFull
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: The history was full within the last hour, so some versions of keys were not recorded
              runbook_url: docs/operate/alerts.md#kvcorehistoryfull

  - interval: 1m
    input_series:
      - series: 'kvcore_cache_invalidation_lag_seconds{job="kvcore-node", instance="node-1:8000"}'
        values: '0.4x5 9 0.4 30x10'
    alert_rule_test:
      - {eval_time: 6m, alertname: KvcoreInvalidationLag, exp_alerts: []}
      - {eval_time: 9m, alertname: KvcoreInvalidationLag, exp_alerts: []}
      - eval_time: 10m
        alertname: KvcoreInvalidationLag
        exp_alerts:
          - exp_labels: {instance: "node-1:8000", job: kvcore-node, severity: warning}
            exp_annotations:
              summary: node-1:8000 last confirmed 30s ago that the cache is up to date
              runbook_url: docs/operate/alerts.md#kvcoreinvalidationlag

  - interval: 1m
    input_series:
      - series: 'kvcore_cache_repairs_total{job="kvcore-node", instance="node-1:8000"}'
        values: '0x2 900x20 960+60x30'
    alert_rule_test:
      - {eval_time: 5m, alertname: KvcoreCacheRepairs, exp_alerts: []}
      - {eval_time: 20m, alertname: KvcoreCacheRepairs, exp_alerts: []}
      - eval_time: 45m
        alertname: KvcoreCacheRepairs
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: 1.00 stale cache entries per second need a repair
              runbook_url: docs/operate/alerts.md#kvcorecacherepairs

  - interval: 1m
    input_series:
      - series: 'kvcore_cache_clears_total{job="kvcore-node", instance="node-1:8000"}'
        values: '0x5 1x34 2+1x4 6x10'
    alert_rule_test:
      - {eval_time: 10m, alertname: KvcoreCacheCleared, exp_alerts: []}
      - {eval_time: 40m, alertname: KvcoreCacheCleared, exp_alerts: []}
      - eval_time: 50m
        alertname: KvcoreCacheCleared
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: A process has cleared the cache about 5 times within half an hour
              runbook_url: docs/operate/alerts.md#kvcorecachecleared

  - interval: 1m
    input_series:
      - series: 'kvcore_refreshes_deferred_total{job="kvcore-worker", instance="worker-1:8001"}'
        values: '0x10 50+50x30'
    alert_rule_test:
      - {eval_time: 10m, alertname: KvcoreRefreshesDeferred, exp_alerts: []}
      - {eval_time: 20m, alertname: KvcoreRefreshesDeferred, exp_alerts: []}
      - eval_time: 21m
        alertname: KvcoreRefreshesDeferred
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: Workers could not update the cache about 500 times in the last ten minutes
              runbook_url: docs/operate/alerts.md#kvcorerefreshesdeferred

  # Ends when the third replica appears. Counts both names of the metric, and ignores the queues of other programs.
  - interval: 1m
    input_series:
      - series: 'rabbitmq_raft_term{job="rabbitmq-queues", instance="rabbit-1:15692", vhost="/", queue="kvcore.writes"}'
        values: '1x10'
      - series: 'rabbitmq_raft_term_total{job="rabbitmq-queues", instance="rabbit-2:15692", vhost="/", queue="kvcore.writes"}'
        values: '1x10'
      - series: 'rabbitmq_raft_term{job="rabbitmq-queues", instance="rabbit-3:15692", vhost="/", queue="kvcore.writes"}'
        values: '_x6 1x4'
      - series: 'rabbitmq_raft_term{job="rabbitmq-queues", instance="rabbit-1:15692", vhost="/", queue="orders"}'
        values: '1x10'
    alert_rule_test:
      - {eval_time: 4m, alertname: KvcoreQueueReplicasMissing, exp_alerts: []}
      - eval_time: 5m
        alertname: KvcoreQueueReplicasMissing
        exp_alerts:
          - exp_labels: {vhost: /, queue: kvcore.writes, severity: warning}
            exp_annotations:
              summary: Only 2 of 3 RabbitMQ nodes report a replica of the queue kvcore.writes
              runbook_url: docs/operate/alerts.md#kvcorequeuereplicasmissing
      - {eval_time: 6m, alertname: KvcoreQueueReplicasMissing, exp_alerts: []}

  # Ends when a node reports a replica, not as soon as the node responds.
  - interval: 1m
    input_series:
      - series: 'up{job="rabbitmq-queues", instance="rabbit-1:15692"}'
        values: '0x2 1x7'
      - series: 'rabbitmq_raft_term{job="rabbitmq-queues", instance="rabbit-1:15692", vhost="/", queue="kvcore.writes"}'
        values: '_x6 1x4'
    alert_rule_test:
      - eval_time: 5m
        alertname: KvcoreQueueReplicasUnknown
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: No RabbitMQ node reports a replica of kvcore's queues to Prometheus
              runbook_url: docs/operate/alerts.md#kvcorequeuereplicasunknown
      - {eval_time: 6m, alertname: KvcoreQueueReplicasUnknown, exp_alerts: []}
