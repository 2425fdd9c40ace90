# Alerts for kvcore. docs/operate/alerts.md has a section for each of them.
#
#   severity: critical   requests fail or will fail soon: wake someone up
#   severity: warning    have a look within the working day
#
# Some thresholds depend on a setting, which a comment names. If you change the setting, change the threshold too.
#
# A rate stays above 0 for the length of its range after the last event. With [5m] and `for: 5m`, a fault of 30 seconds would
# raise an alert when it has long been over. So a rule about the present looks back only two minutes. A rate needs two
# samples, so Prometheus must scrape at least every 30 seconds. With one scrape a minute, a missed scrape would reset the alert.

groups:
  - name: kvcore-processes
    rules:
      - alert: KvcoreNoNode
        # Also fires if Prometheus has no targets in this job.
        expr: (sum(up{job="kvcore-node"}) or vector(0)) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Prometheus cannot reach any API node
          runbook_url: docs/operate/alerts.md#kvcorenonode

      - alert: KvcoreNodeDown
        expr: up{job="kvcore-node"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The node {{ $labels.instance }} has not responded for two minutes
          runbook_url: docs/operate/alerts.md#kvcorenodedown

      - alert: KvcoreWorkerDown
        expr: up{job="kvcore-worker"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The worker {{ $labels.instance }} has not responded for two minutes
          runbook_url: docs/operate/alerts.md#kvcoreworkerdown

      - alert: KvcoreMetricsMissing
        expr: up{job=~"kvcore-node|kvcore-worker"} == 1 unless on (job, instance) kvcore_build_info
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} responds to Prometheus, but not with metrics of kvcore"
          runbook_url: docs/operate/alerts.md#kvcoremetricsmissing

      - alert: KvcoreNotReady
        expr: kvcore_ready == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has been starting or stopping for five minutes"
          runbook_url: docs/operate/alerts.md#kvcorenotready

      - alert: KvcoreRestarting
        expr: changes(process_start_time_seconds{job=~"kvcore-node|kvcore-worker"}[30m]) > 2
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} started {{ $value }} times within half an hour"
          runbook_url: docs/operate/alerts.md#kvcorerestarting

      - alert: KvcoreTaskCrashed
        # The counter of a plugin's task appears only with the first crash, so increase() misses that crash.
        expr: >-
          increase(kvcore_task_crashes_total[15m]) > 0
          or (kvcore_task_crashes_total > 0 unless last_over_time(kvcore_task_crashes_total[1h] offset 15m))
        labels: {severity: warning}
        annotations:
          summary: The background task {{ $labels.task }} of {{ $labels.instance }} has crashed
          runbook_url: docs/operate/alerts.md#kvcoretaskcrashed

      - alert: KvcoreBuildsDiffer
        expr: count(count by (version) (kvcore_build_info)) > 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} versions of kvcore have been running side by side for an hour"
          runbook_url: docs/operate/alerts.md#kvcorebuildsdiffer

      - alert: KvcoreMemory
        # More than a process can use with the default limits: docs/deploy/capacity.md
        expr: process_resident_memory_bytes{job=~"kvcore-node|kvcore-worker"} > 1.5 * 2 ^ 30
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has been using {{ $value | humanize1024 }}B of memory for 15 minutes"
          runbook_url: docs/operate/alerts.md#kvcorememory

      - alert: KvcoreFilesRunningOut
        expr: process_open_fds{job=~"kvcore-node|kvcore-worker"} / process_max_fds{job=~"kvcore-node|kvcore-worker"} > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of the files that it may open"
          runbook_url: docs/operate/alerts.md#kvcorefilesrunningout

      - alert: KvcoreClockAhead
        # Nodes refuse writes above clock.max_ahead_s, 60 s by default.
        expr: kvcore_clock_ahead_seconds > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Versions are {{ $value | humanizeDuration }} ahead of the clock of {{ $labels.instance }}
          runbook_url: docs/operate/alerts.md#kvcoreclockahead

      - alert: KvcoreFileBroken
        expr: kvcore_broken_files > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot use a replaced certificate or secret, and still uses the old one"
          runbook_url: docs/operate/alerts.md#kvcorefilebroken

      - alert: KvcoreAuthFileBroken
        # The counter says which kind of file broke, and the gauge says when it has been repaired.
        expr: increase(kvcore_auth_file_errors_total[1h]) > 0 unless on (job, instance) kvcore_broken_files == 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot read its changed file of tokens or keys, and still uses the old content"
          runbook_url: docs/operate/alerts.md#kvcoreauthfilebroken

      - alert: KvcoreCertificateExpiring
        expr: kvcore_expiring{kind="certificate"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "A certificate of {{ $labels.instance }} expires soon or has expired"
          runbook_url: docs/operate/alerts.md#kvcorecertificateexpiring

      - alert: KvcoreTokenExpiring
        # Nodes share their tokens, so there is one alert for all. `for` is longer than the life of a one-hour token.
        expr: max(kvcore_expiring{kind="token"}) > 0
        for: 65m
        labels: {severity: warning}
        annotations:
          summary: A token expires within 7 days
          runbook_url: docs/operate/alerts.md#kvcoretokenexpiring

      - alert: KvcoreExpiredTokenInUse
        # The range covers a job that runs every five minutes. `for` is longer, so that one request raises no alert.
        expr: sum(rate(kvcore_expired_token_refusals_total[6m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A program keeps sending an expired token, most recently within the last six minutes
          runbook_url: docs/operate/alerts.md#kvcoreexpiredtokeninuse

  - name: kvcore-requests
    rules:
      # Each operation of a batch counts as a request. Status 501 is not a failure: it means that a backend lacks a capability.
      # listChanges is left out, because every restart sends watchers to another node with 503.
      - record: kvcore:operations:rate5m
        expr: >-
          sum(rate(kvcore_http_request_duration_seconds_count{operation=~"getValue|putValue|deleteValue|getRawValue|putRawValue|getRawValueByQuery|putRawValueByQuery|deleteRawValue|deleteRawValueByQuery|patchValue|patchRawValue|listKeys|deleteKeys|runBatch|listVersions|getVersion|revertKey|listDeletions|getDeletion|undoDeletion|none"}[5m]))
          + (sum(rate(kvcore_batch_operations_total[5m])) or vector(0))
      - record: kvcore:failed_operations:rate5m
        expr: >-
          (sum(rate(kvcore_http_request_duration_seconds_count{operation=~"getValue|putValue|deleteValue|getRawValue|putRawValue|getRawValueByQuery|putRawValueByQuery|deleteRawValue|deleteRawValueByQuery|patchValue|patchRawValue|listKeys|deleteKeys|runBatch|listVersions|getVersion|revertKey|listDeletions|getDeletion|undoDeletion|none", status=~"5..", status!="501"}[5m])) or vector(0))
          + (sum(rate(kvcore_batch_operations_total{status=~"5..", status!="501"}[5m])) or vector(0))

      # The objective is that 99.9 % of all operations succeed. These alerts compare the rate at which the monthly error budget is used
      # with a threshold, in a long and a short window (Site Reliability Workbook, chapter 5). They need 0.1 operations per second.
      - alert: KvcoreRequestsFailing
        expr: >-
          sum_over_time(kvcore:failed_operations:rate5m[1h]) / sum_over_time(kvcore:operations:rate5m[1h]) > 14.4 * 0.001
          and kvcore:failed_operations:rate5m / kvcore:operations:rate5m > 14.4 * 0.001
          and avg_over_time(kvcore:operations:rate5m[1h]) > 0.1
          and (
            sum(rate(kvcore_http_request_duration_seconds_count{status=~"5..", status!="501"}[2m])) > 0
            or sum(rate(kvcore_batch_operations_total{status=~"5..", status!="501"}[2m])) > 0
          )
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of all operations failed in the last hour, and they still fail"
          runbook_url: docs/operate/alerts.md#kvcorerequestsfailing
      # The next two alerts use `offset` to ask whether the failures have lasted. With `for`, they would either begin long after
      # a single outage, or miss failures that come in bursts.
      - alert: KvcoreRequestsFailingForHours
        expr: >-
          sum_over_time(kvcore:failed_operations:rate5m[6h]) / sum_over_time(kvcore:operations:rate5m[6h]) > 6 * 0.001
          and sum_over_time(kvcore:failed_operations:rate5m[30m]) / sum_over_time(kvcore:operations:rate5m[30m]) > 6 * 0.001
          and sum_over_time(kvcore:failed_operations:rate5m[30m] offset 15m) / sum_over_time(kvcore:operations:rate5m[30m] offset 15m) > 6 * 0.001
          and kvcore:failed_operations:rate5m / kvcore:operations:rate5m > 0.001
          and avg_over_time(kvcore:operations:rate5m[6h]) > 0.1
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of all operations failed in the last six hours, and some in the last five minutes"
          runbook_url: docs/operate/alerts.md#kvcorerequestsfailingforhours
      - alert: KvcoreRequestsFailingForDays
        expr: >-
          sum_over_time(kvcore:failed_operations:rate5m[3d]) / sum_over_time(kvcore:operations:rate5m[3d]) > 0.001
          and sum_over_time(kvcore:failed_operations:rate5m[6h]) / sum_over_time(kvcore:operations:rate5m[6h]) > 0.001
          and sum_over_time(kvcore:failed_operations:rate5m[6h] offset 1h) / sum_over_time(kvcore:operations:rate5m[6h] offset 1h) > 0.001
          and kvcore:failed_operations:rate5m > 0
          and avg_over_time(kvcore:operations:rate5m[3d]) > 0.1
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of all operations failed in the last three days, and some in the last five minutes"
          runbook_url: docs/operate/alerts.md#kvcorerequestsfailingfordays

      - alert: KvcoreSlow
        expr: >-
          histogram_quantile(0.99, sum by (operation, le) (rate(kvcore_http_request_duration_seconds_bucket{operation=~"getValue|putValue|deleteValue|getRawValue|putRawValue|getRawValueByQuery|putRawValueByQuery|deleteRawValue|deleteRawValueByQuery|patchValue|patchRawValue"}[2m]))) > 1
          and sum by (operation) (rate(kvcore_http_request_duration_seconds_count[2m])) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "1 % of the {{ $labels.operation }} requests take longer than {{ $value | humanizeDuration }}"
          runbook_url: docs/operate/alerts.md#kvcoreslow

      - alert: KvcoreChangesLate
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(kvcore_change_delay_seconds_bucket[2m]))) > 5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "1 % of the changes took longer than {{ $value | humanizeDuration }} to reach {{ $labels.instance }}"
          runbook_url: docs/operate/alerts.md#kvcorechangeslate

      - alert: KvcoreAtLimit
        expr: sum by (job, instance, limit) (rate(kvcore_http_limited_total{limit=~"connections|concurrent-requests|bulk-requests|waiting-readers|watchers|buffered-bytes"}[2m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} refuses {{ $value | printf "%.2f" }} requests per second because of its limit {{ $labels.limit }}'
          runbook_url: docs/operate/alerts.md#kvcoreatlimit

      - alert: KvcoreRateLimited
        expr: sum by (limit) (rate(kvcore_http_limited_total{limit=~"address-rate|token-rate|token-watchers"}[2m])) > 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value | printf "%.2f" }} requests per second are refused because of the limit {{ $labels.limit }}'
          runbook_url: docs/operate/alerts.md#kvcoreratelimited

      - alert: KvcoreHitRatioCollapsed
        expr: >-
          sum(rate(kvcore_cache_reads_total{result=~"hit|negative|unconfirmed"}[10m])) / sum(rate(kvcore_cache_reads_total{result=~"hit|negative|unconfirmed|miss|stale"}[10m]))
          < 0.5 * sum(rate(kvcore_cache_reads_total{result=~"hit|negative|unconfirmed"}[1d])) / sum(rate(kvcore_cache_reads_total{result=~"hit|negative|unconfirmed|miss|stale"}[1d]))
          and sum(rate(kvcore_cache_reads_total{result=~"hit|negative|unconfirmed|miss|stale"}[10m])) > 10
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The cache hit ratio has fallen to {{ $value | humanizePercentage }}, less than half of the last day's
          runbook_url: docs/operate/alerts.md#kvcorehitratiocollapsed

  - name: kvcore-tiers
    rules:
      # A process finds a tier down in two ways. A node checks each tier at every scrape, so kvcore_cluster_tier_up needs no traffic.
      # A circuit breaker also covers workers, and a server that passes the check but fails other calls. An open breaker counts
      # only while it is tried again, because its state is out of date otherwise.
      - alert: KvcoreCacheDown
        # A process that is not ready still waits for its store, and does not use the cache until then.
        expr: >-
          count by (tier) (
            (
              kvcore_cluster_tier_up{tier="cache"} == 0
              or (kvcore_breaker_open{tier="cache"} == 1 and on (job, instance, tier) increase(kvcore_breaker_transitions_total{state="half-open"}[2m]) > 0)
            )
            unless on (job, instance) kvcore_ready == 0
          ) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Processes that cannot reach the cache: {{ $value }}. Reads come from the store"
          runbook_url: docs/operate/alerts.md#kvcorecachedown

      - alert: KvcoreInvalidationLag
        # Above cache.max_staleness_s, 5 s by default, a node reads every key from the store.
        # No process can confirm the cache while the cache or the store is down, and those outages have their own alerts.
        # Workers do not export kvcore_cluster_tier_up, so the finding of any node counts for all processes.
        expr: >-
          (
            kvcore_cache_invalidation_lag_seconds
            unless on (job, instance) (kvcore_breaker_open{tier="store"} == 1 or kvcore_ready == 0)
            unless on () kvcore_cluster_tier_up{tier=~"cache|store"} == 0
          ) > 4
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} last confirmed {{ $value | humanizeDuration }} ago that the cache is up to date"
          runbook_url: docs/operate/alerts.md#kvcoreinvalidationlag

      - alert: KvcoreCacheRepairs
        # A single crash causes a burst of repairs, which needs no attention.
        expr: sum(rate(kvcore_cache_repairs_total[2m])) > 0.1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value | printf "%.2f" }} stale cache entries per second need a repair'
          runbook_url: docs/operate/alerts.md#kvcorecacherepairs

      - alert: KvcoreCacheCleared
        # After a restart of the cache, each process may clear it once.
        expr: max(increase(kvcore_cache_clears_total[30m])) > 3
        labels: {severity: warning}
        annotations:
          summary: 'A process has cleared the cache about {{ $value | printf "%.0f" }} times within half an hour'
          runbook_url: docs/operate/alerts.md#kvcorecachecleared

      - alert: KvcoreQueueDown
        # A process that is not ready still waits for its store, and does not use the queue until then.
        expr: >-
          count by (tier) (
            (
              kvcore_cluster_tier_up{tier="queue"} == 0
              or (kvcore_breaker_open{tier="queue"} == 1 and on (job, instance, tier) increase(kvcore_breaker_transitions_total{state="half-open"}[2m]) > 0)
            )
            unless on (job, instance) kvcore_ready == 0
          ) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Processes that cannot reach the queue: {{ $value }}. Writes go directly to the store"
          runbook_url: docs/operate/alerts.md#kvcorequeuedown

      - alert: KvcoreStoreDown
        expr: >-
          count by (tier) (
            kvcore_cluster_tier_up{tier="store"} == 0
            or (kvcore_breaker_open{tier="store"} == 1 and on (job, instance, tier) increase(kvcore_breaker_transitions_total{state="half-open"}[2m]) > 0)
          ) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Processes that cannot read from the store or cannot write to it: {{ $value }}"
          runbook_url: docs/operate/alerts.md#kvcorestoredown

      - alert: KvcoreServerDanger
        expr: count by (tier) (kvcore_backend_warnings > 0) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.tier }} reports damage, a problem with backups, or another danger to its data"
          runbook_url: docs/operate/alerts.md#kvcoreserverdanger

      - alert: KvcoreBackendErrors
        expr: >-
          sum by (tier, operation) (rate(kvcore_backend_call_duration_seconds_count{outcome=~"unavailable|timeout|fault"}[2m]) unless on (job, instance) kvcore_ready == 0)
          / sum by (tier, operation) (rate(kvcore_backend_call_duration_seconds_count[2m])) > 0.05
          and sum by (tier, operation) (rate(kvcore_backend_call_duration_seconds_count[2m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the {{ $labels.operation }} calls to the {{ $labels.tier }} fail"
          runbook_url: docs/operate/alerts.md#kvcorebackenderrors

      - alert: KvcorePoolExhausted
        expr: kvcore_backend_connections{state="in-use"} >= ignoring (state) kvcore_backend_connections_limit
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is using all of its {{ $value }} connections to the {{ $labels.tier }}"
          runbook_url: docs/operate/alerts.md#kvcorepoolexhausted

      - alert: KvcoreHistoryFull
        expr: sum(increase(kvcore_history_dropped_bytes_total[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: The history was full within the last hour, so some versions of keys were not recorded
          runbook_url: docs/operate/alerts.md#kvcorehistoryfull

  - name: kvcore-queue
    rules:
      - alert: KvcoreNoWorker
        # A ready node reaches the queue, and no worker sees a consumer. Only nodes can vouch for the queue, because a worker's
        # breaker stays closed while the queue is down. If Prometheus reaches no worker, the nodes say whether workers run.
        expr: >-
          count(
            kvcore_breaker_open{job="kvcore-node", tier="queue"} == 0
            unless on (job, instance) (kvcore_cluster_tier_up{tier="queue"} == 0 or kvcore_ready == 0)
          ) > 0
          unless on () kvcore_queue_consumers{channel="writes"} > 0
          unless on () (kvcore_cluster_processes{role="worker", status=~"healthy|degraded"} > 0 unless on () up{job="kvcore-worker"} == 1)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: No worker reads from the queue, so accepted writes do not reach the store
          runbook_url: docs/operate/alerts.md#kvcorenoworker

      - alert: KvcoreWaitingForWorkers
        # After the loss of a machine, this ends by itself within seconds, unless Redis has lost its data.
        expr: count(kvcore_waiting_for_workers == 1) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Nodes on which listings and transactions fail until the workers have stored all queued writes: {{ $value }}"
          runbook_url: docs/operate/alerts.md#kvcorewaitingforworkers

      - alert: KvcoreLagOldest
        expr: max(kvcore_lag_oldest_seconds) > 60
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: A write that was accepted {{ $value | humanizeDuration }} ago has not reached the store
          runbook_url: docs/operate/alerts.md#kvcorelagoldest

      - alert: KvcoreLagHigh
        expr: histogram_quantile(0.99, sum by (le) (rate(kvcore_lag_seconds_bucket[2m]))) > 10
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "1 % of the accepted writes took longer than {{ $value | humanizeDuration }} to reach the store"
          runbook_url: docs/operate/alerts.md#kvcorelaghigh

      - alert: KvcoreQueueGrowing
        expr: >-
          max(kvcore_queue_messages{channel="writes", state="waiting"}) > 1000
          and max(kvcore_queue_messages{channel="writes", state="waiting"}) > max(kvcore_queue_messages{channel="writes", state="waiting"} offset 2m)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} messages wait in the queue, and the number is growing"
          runbook_url: docs/operate/alerts.md#kvcorequeuegrowing

      - alert: KvcoreQueueNearlyFull
        # queue.rabbitmq.max_length is 1,000,000 by default.
        expr: max by (channel) (kvcore_queue_messages{state="waiting"}) > 0.8 * 1e6
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} messages wait in the channel {{ $labels.channel }}. At queue.rabbitmq.max_length, writes are refused"
          runbook_url: docs/operate/alerts.md#kvcorequeuenearlyfull

      - alert: KvcoreQueueReplicasMissing
        # queue.rabbitmq.replicas is 3 by default, and queue.rabbitmq.prefix is kvcore.
        # Each RabbitMQ node reports the Raft term of each replica that it runs. Before RabbitMQ 4.2, the name ends in _total.
        expr: >-
          count by (vhost, queue) (
            rabbitmq_raft_term{job="rabbitmq-queues", queue=~"kvcore.*"}
            or rabbitmq_raft_term_total{job="rabbitmq-queues", queue=~"kvcore.*"}
          ) < 3
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Only {{ $value }} of 3 RabbitMQ nodes report a replica of the queue {{ $labels.queue }}"
          runbook_url: docs/operate/alerts.md#kvcorequeuereplicasmissing

      - alert: KvcoreQueueReplicasUnknown
        # Without any series, KvcoreQueueReplicasMissing has nothing to count.
        expr: >-
          count(up{job="rabbitmq-queues"}) unless count(
            rabbitmq_raft_term{job="rabbitmq-queues", queue=~"kvcore.*"}
            or rabbitmq_raft_term_total{job="rabbitmq-queues", queue=~"kvcore.*"}
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: No RabbitMQ node reports a replica of kvcore's queues to Prometheus
          runbook_url: docs/operate/alerts.md#kvcorequeuereplicasunknown

      - alert: KvcoreDeadLetters
        expr: max(kvcore_queue_dead_letters) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} accepted writes are dead letters"
          runbook_url: docs/operate/alerts.md#kvcoredeadletters

      - alert: KvcoreMutationsRejected
        expr: sum(increase(kvcore_mutations_total{apply_status="rejected"}[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: 'The store rejected about {{ $value | printf "%.0f" }} writes in the last 15 minutes'
          runbook_url: docs/operate/alerts.md#kvcoremutationsrejected

      - alert: KvcoreWritesPastQueue
        expr: sum(rate(kvcore_writes_queue_bypassed_total[2m]) unless on (job, instance) kvcore_ready == 0) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value | printf "%.2f" }} writes per second bypass the queue, because it does not respond'
          runbook_url: docs/operate/alerts.md#kvcorewritespastqueue

      - alert: KvcoreRefreshesDeferred
        expr: sum(increase(kvcore_refreshes_deferred_total[10m])) and sum(rate(kvcore_refreshes_deferred_total[2m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'Workers could not update the cache about {{ $value | printf "%.0f" }} times in the last ten minutes'
          runbook_url: docs/operate/alerts.md#kvcorerefreshesdeferred
