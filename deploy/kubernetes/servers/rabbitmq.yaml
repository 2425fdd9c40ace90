apiVersion: rabbitmq.com/v1beta1
kind: RabbitmqCluster
metadata:
  name: rabbitmq
spec:
  replicas: 3
  image: rabbitmq:4.3.9-management
  persistence: {storage: 50Gi} # holds the accepted writes while the database is down
  rabbitmq:
    # A new queue gets replicas only on the nodes that have joined. Add the missing replicas when a node joins, and check every minute.
    additionalConfig: |
      quorum_queue.continuous_membership_reconciliation.enabled = true
      quorum_queue.continuous_membership_reconciliation.target_group_size = 3
      quorum_queue.continuous_membership_reconciliation.interval = 60000
      raft.wal_max_size_bytes = 32000000
      net_ticktime = 10
    # Quorum queues hold their log in memory, 512 MiB by default. RabbitMQ 4.2 reads the limit above, and 4.3 this one.
    # RabbitMQ 4.3 would hold the messages of a dead node's consumers for 60 s. Older versions refuse that timeout in additionalConfig.
    advancedConfig: |
      [{rabbit, [{quorum_wal_max_size_bytes, 32000000}, {consumer_disconnected_timeout, 5000}]}].
  resources:
    requests: {cpu: "1", memory: 4Gi}
    limits: {memory: 4Gi}
  affinity:
    podAntiAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        - topologyKey: topology.kubernetes.io/zone
          labelSelector:
            matchLabels: {app.kubernetes.io/name: rabbitmq}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: rabbitmq
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: rabbitmq}
