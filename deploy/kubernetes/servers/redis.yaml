apiVersion: redis.redis.opstreelabs.in/v1beta2
kind: RedisReplication
metadata:
  name: redis
spec:
  clusterSize: 3
  kubernetesConfig:
    image: quay.io/opstree/redis:v8.6.6
    redisSecret: {name: redis, key: password}
    resources:
      requests: {cpu: 500m, memory: 2Gi}
      limits: {memory: 2Gi}
  redisConfig: {additionalRedisConfig: redis-settings}
  podSecurityContext: {runAsUser: 1000, fsGroup: 1000}
  pdb: {enabled: true, maxUnavailable: 1}
  affinity:
    podAntiAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        - topologyKey: topology.kubernetes.io/zone
          labelSelector:
            matchLabels: {app: redis}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: redis-settings
data:
  # plugins/cache_redis/README.md explains these.
  redis-additional.conf: |
    maxmemory 1gb
    maxmemory-policy volatile-ttl
    min-replicas-to-write 1
    repl-backlog-size 8mb
    save ""
    appendonly no
---
apiVersion: redis.redis.opstreelabs.in/v1beta2
kind: RedisSentinel
metadata:
  name: redis # the operator appends -sentinel
spec:
  clusterSize: 3
  kubernetesConfig:
    image: quay.io/opstree/redis-sentinel:v8.6.6
    redisSecret: {name: redis, key: password}
    resources:
      requests: {cpu: 100m, memory: 128Mi}
      limits: {memory: 128Mi}
  redisSentinelConfig:
    redisReplicationName: redis
    redisReplicationPassword:
      secretKeyRef: {name: redis, key: password}
    masterGroupName: kvcore
    downAfterMilliseconds: "1500"
    failoverTimeout: "10000"
  podSecurityContext: {runAsUser: 1000, fsGroup: 1000}
  pdb: {enabled: true, maxUnavailable: 1}
  affinity:
    podAntiAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        - topologyKey: topology.kubernetes.io/zone
          labelSelector:
            matchLabels: {app: redis-sentinel}
