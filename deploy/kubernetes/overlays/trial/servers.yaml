apiVersion: v1
kind: Namespace
metadata:
  name: kvcore-trial
---
apiVersion: v1
kind: Pod
metadata:
  name: redis
  labels: {app: redis}
spec:
  containers:
    - name: redis
      image: redis:8.8.4-trixie
      args: [--maxmemory, 100mb, --maxmemory-policy, volatile-ttl]
      resources:
        requests: {cpu: 100m, memory: 128Mi}
---
apiVersion: v1
kind: Service
metadata:
  name: redis
spec:
  selector: {app: redis}
  ports: [{port: 6379}]
---
apiVersion: v1
kind: Pod
metadata:
  name: rabbitmq
  labels: {app: rabbitmq}
spec:
  enableServiceLinks: false # RabbitMQ would take variables such as RABBITMQ_PORT for settings
  containers:
    - name: rabbitmq
      image: rabbitmq:4.3.9
      env:
        - {name: RABBITMQ_DEFAULT_USER, value: kvcore}
        - {name: RABBITMQ_DEFAULT_PASS, value: trial}
        # Quorum queues hold their log in memory, 512 MiB by default. RabbitMQ 4.2 reads the first limit, and 4.3 the second.
        # In a cluster, RabbitMQ 4.3 would hold the messages of a dead node's consumers for 60 s. The server property tells kvcore
        # how soon the two timeouts return the messages.
        - name: RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS
          value: >-
            -ra wal_max_size_bytes 32000000 -rabbit quorum_wal_max_size_bytes 32000000 -kernel net_ticktime 10
            -rabbit consumer_disconnected_timeout 5000
      resources:
        requests: {cpu: 250m, memory: 384Mi}
---
apiVersion: v1
kind: Service
metadata:
  name: rabbitmq
spec:
  selector: {app: rabbitmq}
  ports: [{port: 5672}]
---
apiVersion: v1
kind: Pod
metadata:
  name: postgresql
  labels: {app: postgresql}
spec:
  containers:
    - name: postgresql
      image: postgres:18.7-trixie
      env:
        - {name: POSTGRES_USER, value: kvcore}
        - {name: POSTGRES_PASSWORD, value: trial}
      resources:
        requests: {cpu: 250m, memory: 256Mi}
---
apiVersion: v1
kind: Service
metadata:
  name: postgresql
spec:
  selector: {app: postgresql}
  ports: [{port: 5432}]
