# What a node and a worker exported in each state of a real stack, with two nodes, two workers, Redis, three brokers and PostgreSQL.
#
# The first state lists the series that tell the alerts about outages apart. Each other state lists only what differed.
# "20+60" began at 20 and grew by 60 a minute, and null was not exported. Counters and lags below 4 seconds begin at 0.

healthy, idle:
  node:
    kvcore_breaker_open{tier="cache"}: 0
    kvcore_breaker_open{tier="queue"}: 0
    kvcore_breaker_open{tier="store"}: 0
    kvcore_breaker_transitions_total{state="half-open", tier="cache"}: 0
    kvcore_breaker_transitions_total{state="half-open", tier="queue"}: 0
    kvcore_breaker_transitions_total{state="half-open", tier="store"}: 0
    kvcore_build_info: 1
    kvcore_cache_invalidation_lag_seconds: 0
    kvcore_cluster_processes{role="worker", status="degraded"}: 0
    kvcore_cluster_processes{role="worker", status="healthy"}: 2
    kvcore_cluster_processes{role="worker", status="starting"}: 0
    kvcore_cluster_processes{role="worker", status="stopped"}: 0
    kvcore_cluster_processes{role="worker", status="unhealthy"}: 0
    kvcore_cluster_tier_up{tier="cache"}: 1
    kvcore_cluster_tier_up{tier="queue"}: 1
    kvcore_cluster_tier_up{tier="store"}: 1
    kvcore_lag_oldest_seconds: 0
    kvcore_queue_dead_letters: NaN
    kvcore_ready: 1
    kvcore_refreshes_deferred_total: 0
    kvcore_writes_queue_bypassed_total: 0
    up: 1
  worker:
    kvcore_breaker_open{tier="cache"}: 0
    kvcore_breaker_open{tier="queue"}: 0
    kvcore_breaker_open{tier="store"}: 0
    kvcore_breaker_transitions_total{state="half-open", tier="cache"}: 0
    kvcore_breaker_transitions_total{state="half-open", tier="queue"}: 0
    kvcore_breaker_transitions_total{state="half-open", tier="store"}: 0
    kvcore_build_info: 1
    kvcore_cache_invalidation_lag_seconds: 0
    kvcore_lag_oldest_seconds: 0
    kvcore_queue_consumers{channel="writes"}: 2
    kvcore_queue_dead_letters: 0
    kvcore_ready: 1
    kvcore_refreshes_deferred_total: 0
    kvcore_writes_queue_bypassed_total: 0
    up: 1

workers stopped, idle:
  node:
    kvcore_cluster_processes{role="worker", status="healthy"}: 0
    kvcore_cluster_processes{role="worker", status="stopped"}: 2
  worker:
    up: 0

cache killed, idle:
  node:
    kvcore_cache_invalidation_lag_seconds: 22+60
    kvcore_cluster_processes{role="worker", status="degraded"}: 2
    kvcore_cluster_processes{role="worker", status="healthy"}: 0
    kvcore_cluster_tier_up{tier="cache"}: 0
  worker:
    kvcore_cache_invalidation_lag_seconds: 25+60

store killed, idle:
  node:
    kvcore_cache_invalidation_lag_seconds: 25+60
    kvcore_cluster_processes{role="worker", status="healthy"}: 0
    kvcore_cluster_processes{role="worker", status="unhealthy"}: 2
    kvcore_cluster_tier_up{tier="store"}: 0
  worker:
    kvcore_cache_invalidation_lag_seconds: 23+60

cache frozen, idle:
  node:
    kvcore_cache_invalidation_lag_seconds: 20+60
    kvcore_cluster_processes{role="worker", status="degraded"}: 2
    kvcore_cluster_processes{role="worker", status="healthy"}: 0
    kvcore_cluster_tier_up{tier="cache"}: 0
  worker:
    kvcore_cache_invalidation_lag_seconds: 18+60

store frozen, idle:
  node:
    kvcore_cache_invalidation_lag_seconds: 25+60
    kvcore_cluster_processes{role="worker", status="healthy"}: 0
    kvcore_cluster_processes{role="worker", status="unhealthy"}: 2
    kvcore_cluster_tier_up{tier="store"}: 0
  worker:
    kvcore_cache_invalidation_lag_seconds: 22+60

two brokers killed, idle:
  node:
    kvcore_cluster_processes{role="worker", status="healthy"}: 0
    kvcore_cluster_processes{role="worker", status="unhealthy"}: 2
    kvcore_cluster_tier_up{tier="queue"}: 0
  worker:
    kvcore_queue_consumers{channel="writes"}: 0

all brokers killed, idle:
  node:
    kvcore_cluster_processes{role="worker", status="healthy"}: 0
    kvcore_cluster_processes{role="worker", status="unhealthy"}: 2
    kvcore_cluster_tier_up{tier="queue"}: 0
  worker:
    kvcore_queue_consumers{channel="writes"}: null
    kvcore_queue_dead_letters: NaN

all brokers frozen, idle:
  node:
    kvcore_cluster_processes{role="worker", status="healthy"}: 0
    kvcore_cluster_processes{role="worker", status="unhealthy"}: 2
    kvcore_cluster_tier_up{tier="queue"}: 0
  worker:
    kvcore_queue_consumers{channel="writes"}: null
    kvcore_queue_dead_letters: NaN

restarted without a store, idle:
  node:
    kvcore_cache_invalidation_lag_seconds: 24+60
    kvcore_cluster_processes{role="worker", status="healthy"}: 0
    kvcore_cluster_tier_up{tier="store"}: 0
    kvcore_ready: 0
  worker:
    kvcore_cache_invalidation_lag_seconds: 22+60
    kvcore_queue_consumers{channel="writes"}: null
    kvcore_queue_dead_letters: NaN
    kvcore_ready: 0

healthy, busy: {}

workers stopped, busy:
  node:
    kvcore_cluster_processes{role="worker", status="healthy"}: 0
    kvcore_cluster_processes{role="worker", status="stopped"}: 2
  worker:
    up: 0

cache killed, busy:
  node:
    kvcore_breaker_open{tier="cache"}: 1
    kvcore_breaker_transitions_total{state="half-open", tier="cache"}: 0+114
    kvcore_cache_invalidation_lag_seconds: 24+60
    kvcore_cluster_processes{role="worker", status="degraded"}: 2
    kvcore_cluster_processes{role="worker", status="healthy"}: 0
    kvcore_cluster_tier_up{tier="cache"}: 0
  worker:
    kvcore_breaker_open{tier="cache"}: 1
    kvcore_breaker_transitions_total{state="half-open", tier="cache"}: 0+108
    kvcore_cache_invalidation_lag_seconds: 25+60

store killed, busy:
  node:
    kvcore_breaker_open{tier="store"}: 1
    kvcore_breaker_transitions_total{state="half-open", tier="store"}: 0+180
    kvcore_cache_invalidation_lag_seconds: 22+60
    kvcore_cluster_processes{role="worker", status="healthy"}: 0
    kvcore_cluster_processes{role="worker", status="unhealthy"}: 2
    kvcore_cluster_tier_up{tier="store"}: 0
  worker:
    kvcore_breaker_open{tier="store"}: 1
    kvcore_breaker_transitions_total{state="half-open", tier="store"}: 0+36
    kvcore_cache_invalidation_lag_seconds: 24+60
    kvcore_lag_oldest_seconds: 23+60

store frozen, busy:
  node:
    kvcore_breaker_open{tier="store"}: 1
    kvcore_breaker_transitions_total{state="half-open", tier="store"}: 0+72
    kvcore_cache_invalidation_lag_seconds: 22+60
    kvcore_cluster_processes{role="worker", status="healthy"}: 0
    kvcore_cluster_processes{role="worker", status="unhealthy"}: 2
    kvcore_cluster_tier_up{tier="store"}: 0
  worker:
    kvcore_cache_invalidation_lag_seconds: 23+60
    kvcore_lag_oldest_seconds: 23+60

two brokers killed, busy:
  node:
    kvcore_breaker_open{tier="queue"}: 1
    kvcore_breaker_transitions_total{state="half-open", tier="queue"}: 0+54
    kvcore_cluster_processes{role="worker", status="healthy"}: 0
    kvcore_cluster_processes{role="worker", status="unhealthy"}: 2
    kvcore_cluster_tier_up{tier="queue"}: 0
    kvcore_writes_queue_bypassed_total: 0+552

all brokers killed, busy:
  node:
    kvcore_breaker_open{tier="queue"}: 1
    kvcore_breaker_transitions_total{state="half-open", tier="queue"}: 0+108
    kvcore_cluster_processes{role="worker", status="healthy"}: 0
    kvcore_cluster_processes{role="worker", status="unhealthy"}: 2
    kvcore_cluster_tier_up{tier="queue"}: 0
    kvcore_writes_queue_bypassed_total: 0+756
  worker:
    kvcore_queue_consumers{channel="writes"}: null
    kvcore_queue_dead_letters: NaN

all brokers frozen, busy:
  node:
    kvcore_breaker_open{tier="queue"}: 1
    kvcore_breaker_transitions_total{state="half-open", tier="queue"}: 0+108
    kvcore_cluster_processes{role="worker", status="healthy"}: 0
    kvcore_cluster_processes{role="worker", status="unhealthy"}: 2
    kvcore_cluster_tier_up{tier="queue"}: 0
    kvcore_writes_queue_bypassed_total: 0+762
  worker:
    kvcore_queue_consumers{channel="writes"}: null
    kvcore_queue_dead_letters: NaN
