# kvcore on one machine: docs/deploy/compose.md. The other compose files add a database and a transport. .env has the defaults.
#
# The image contains the scripts and settings of the servers, and the job `setup` copies them into the volume `config`. They are
# not mounted from the clone, because a strict umask would make them unreadable, and a mount would not follow `git pull`.

x-service: &service
  restart: unless-stopped
  read_only: true
  tmpfs: ["/tmp:mode=1777,size=64m"]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  ulimits:
    nofile: {soft: 16384, hard: 16384}
  logging:
    driver: json-file
    options: {max-size: 10m, max-file: "5"}
  # Fixed addresses: Docker's DNS forgets containers that are down, NGINX resolves names only when it starts, and Sentinel
  # saves addresses.
  extra_hosts:
    - nginx:${KVCORE_NETWORK}.10
    - api-1:${KVCORE_NETWORK}.11
    - api-2:${KVCORE_NETWORK}.12
    - api-3:${KVCORE_NETWORK}.13
    - api-4:${KVCORE_NETWORK}.14
    - api-5:${KVCORE_NETWORK}.15
    - api-6:${KVCORE_NETWORK}.16
    - api-7:${KVCORE_NETWORK}.17
    - api-8:${KVCORE_NETWORK}.18
    - redis-1:${KVCORE_NETWORK}.21
    - redis-2:${KVCORE_NETWORK}.22
    - redis-3:${KVCORE_NETWORK}.23
    - sentinel-1:${KVCORE_NETWORK}.31
    - sentinel-2:${KVCORE_NETWORK}.32
    - sentinel-3:${KVCORE_NETWORK}.33
    - rabbitmq-1:${KVCORE_NETWORK}.41
    - rabbitmq-2:${KVCORE_NETWORK}.42
    - rabbitmq-3:${KVCORE_NETWORK}.43
    - cockroach-1:${KVCORE_NETWORK}.51
    - cockroach-2:${KVCORE_NETWORK}.52
    - cockroach-3:${KVCORE_NETWORK}.53
    - postgresql:${KVCORE_NETWORK}.61

# A server waits until `setup` has written its files. With depends_on instead, Compose 2.26 would restart all servers whenever `setup` gets a new image.
x-server: &server
  <<: *service
  entrypoint: [sh, -c, 'until [ -e /config/ready ]; do sleep 1; done; exec "$$@"', wait]

x-kvcore: &kvcore
  <<: *service
  image: kvcore-stack:${COMPOSE_PROJECT_NAME}
  pull_policy: never # the service migrate builds it
  environment: &settings
    KVCORE_CACHE__REDIS__MAX_KEYS: ${CACHE_MAX_KEYS}
    KVCORE_HTTP__TRUSTED_PROXIES: '["${KVCORE_NETWORK}.10"]'
    KVCORE_PLUGINS__RESP__PORT: "${KVCORE_RESP_PORT:+6380}" # NGINX uses the same port in its container
  volumes: ["kvcore-secrets:/run/secrets:ro"]
  cpus: 1.0
  mem_limit: ${KVCORE_MAX_MEMORY}
  stop_grace_period: 30s # longer than http.drain_s and http.shutdown_s together
  depends_on:
    migrate: {condition: service_completed_successfully}
    sentinel-1: {condition: service_healthy}
    # A queue gets replicas only on the nodes that have joined when it is declared.
    rabbitmq-1: {condition: service_healthy}
    rabbitmq-2: {condition: service_healthy}
    rabbitmq-3: {condition: service_healthy}

x-job: &job
  <<: *kvcore
  restart: "no"
  healthcheck: {disable: true}
  depends_on: {}

# Redis has no mem_limit, because CACHE_MAX_MEMORY already limits its memory.
x-redis: &redis
  <<: *server
  image: redis:8.8.4-trixie
  user: redis
  environment:
    CACHE_MAX_MEMORY: ${CACHE_MAX_MEMORY}
  volumes: ["config:/config:ro", "redis-secrets:/run/secrets:ro"]
  command: [sh, /config/scripts/redis.sh, server]
  healthcheck:
    test: [CMD, sh, /config/scripts/redis.sh, check_server]
    interval: 10s
    start_period: 300s

x-sentinel: &sentinel
  <<: *redis
  environment: {}
  mem_limit: 64m
  command: [sh, /config/scripts/redis.sh, sentinel]
  healthcheck:
    test: [CMD, sh, /config/scripts/redis.sh, check_sentinel]
    interval: 10s
    start_period: 300s

# The nodes must not depend on each other: after a stop of the whole cluster, no node becomes healthy until a second node runs.
x-rabbitmq: &rabbitmq
  <<: *server
  # The tests download 4.2, but only the newest release line of RabbitMQ gets free fixes.
  image: rabbitmq:4.3.9-management
  user: rabbitmq
  environment:
    HOME: /var/lib/rabbitmq
    RABBITMQ_CONFIG_FILE: /tmp/rabbitmq.conf
    RABBITMQ_ENABLED_PLUGINS_FILE: /tmp/enabled_plugins
    RABBITMQ_LOGS: "-"
    RABBITMQ_LOG_BASE: /tmp
    # Each scheduler takes memory, and by default there is one for each core of the machine.
    # rabbitmq.conf explains the limit of the log.
    # RabbitMQ 4.3 would hold the messages of a dead node's consumers for 60 s. Older versions refuse that timeout in rabbitmq.conf.
    RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS: >-
      +S 2:2 -kernel net_ticktime 10 -rabbit quorum_wal_max_size_bytes 32000000 -rabbit consumer_disconnected_timeout 5000
  mem_limit: 640m
  stop_grace_period: 60s
  command: [sh, /config/scripts/rabbitmq.sh]
  # The port opens when the node has joined. rabbitmq-diagnostics would take a second of CPU time for each check.
  healthcheck:
    test: [CMD, bash, -c, "</dev/tcp/127.0.0.1/5672"]
    interval: 10s
    start_period: 300s

services:
  # Checks the settings, creates the secrets and the files of the servers, then ends.
  setup:
    <<: *job
    user: root # the owner of new volumes
    working_dir: /secrets/admin
    # production.sh reads these variables from `docker compose config`, so that only Compose has to parse .env.
    environment:
      <<: *settings
      CACHE_MAX_MEMORY: ${CACHE_MAX_MEMORY}
      HAS_LICENSE: ${COCKROACH_LICENSE:+true}
      NETWORK: ${KVCORE_NETWORK}
      NGINX_OPTIONS: ${KVCORE_NGINX_OPTIONS}
      PROFILES: ${COMPOSE_PROFILES}
      CHOSEN_DATABASE: ${KVCORE_DATABASE}
      CHOSEN_TRANSPORT: ${KVCORE_TRANSPORT}
      CHOSEN_WORKERS: ${KVCORE_WORKERS}
      DATABASE: ${KVCORE_DATABASE:-cockroach}
      TRANSPORT: ${KVCORE_TRANSPORT:-plain}
    volumes:
      - config:/config
      - nginx:/nginx
      - admin-secrets:/secrets/admin
      - kvcore-secrets:/secrets/kvcore
      - kvcore-secrets:/run/secrets:ro
      - redis-secrets:/secrets/redis
      - rabbitmq-secrets:/secrets/rabbitmq
      - database-secrets:/secrets/database
      - prometheus-secrets:/secrets/prometheus
      - grafana-secrets:/secrets/grafana
    entrypoint: [env]
    command: [python, -m, deploy.compose.prepare]

  nginx:
    <<: *service
    image: nginx:1.31.10-trixie
    user: nginx
    networks:
      default: {ipv4_address: "${KVCORE_NETWORK}.10"}
    tmpfs: ["/tmp:mode=1777,size=768m"] # for request bodies
    volumes: ["config:/config:ro", "nginx:/etc/kvcore:ro"]
    mem_limit: 1g
    entrypoint: [sh, /config/scripts/nginx.sh, server]
    healthcheck:
      test: [CMD, sh, /config/scripts/nginx.sh, reload_and_check]
      interval: 5s
      start_period: 300s
    depends_on:
      record-database: {condition: service_completed_successfully}

  # Once NGINX runs, clients can write. So this job first records the database, and from then on `setup` refuses the other one.
  record-database:
    <<: *job
    user: root # the owner of the volume
    working_dir: /config
    volumes: ["config:/config"]
    entrypoint: [sh, -c, 'echo "$$1" >.database.new && sync .database.new && mv .database.new database', record]
    command: ["${KVCORE_DATABASE:-cockroach}"]
    depends_on:
      api-1: {condition: service_healthy}
      api-2: {condition: service_healthy}
      api-3: {condition: service_healthy}

  api-1:
    <<: *kvcore
    hostname: api-1
    networks:
      default: {ipv4_address: "${KVCORE_NETWORK}.11"}

  api-2:
    <<: *kvcore
    hostname: api-2
    networks:
      default: {ipv4_address: "${KVCORE_NETWORK}.12"}

  api-3:
    <<: *kvcore
    hostname: api-3
    networks:
      default: {ipv4_address: "${KVCORE_NETWORK}.13"}

  api-4:
    <<: *kvcore
    profiles: [api-4]
    hostname: api-4
    networks:
      default: {ipv4_address: "${KVCORE_NETWORK}.14"}

  api-5:
    <<: *kvcore
    profiles: [api-5]
    hostname: api-5
    networks:
      default: {ipv4_address: "${KVCORE_NETWORK}.15"}

  api-6:
    <<: *kvcore
    profiles: [api-6]
    hostname: api-6
    networks:
      default: {ipv4_address: "${KVCORE_NETWORK}.16"}

  api-7:
    <<: *kvcore
    profiles: [api-7]
    hostname: api-7
    networks:
      default: {ipv4_address: "${KVCORE_NETWORK}.17"}

  api-8:
    <<: *kvcore
    profiles: [api-8]
    hostname: api-8
    networks:
      default: {ipv4_address: "${KVCORE_NETWORK}.18"}

  worker:
    <<: *kvcore
    command: [worker]
    scale: ${KVCORE_WORKERS:-2}

  # Creates or updates the database schema, then ends.
  migrate:
    <<: *job
    build:
      context: ../..
      dockerfile: deploy/compose/Dockerfile
      target: stack
      args: {PYTHON_IMAGE: "${PYTHON_IMAGE}", NODEJS_IMAGE: "${NODEJS_IMAGE}", EXTRA_PACKAGES: "${EXTRA_PACKAGES}"}
    pull_policy: build # otherwise `docker compose up` would keep the old code
    command: [store, migrate]
    depends_on:
      setup: {condition: service_completed_successfully}

  # docker compose run --rm smoke-test
  smoke-test:
    <<: *job
    profiles: [smoke-test]
    environment:
      RESP_PORT: "${KVCORE_RESP_PORT:+6380}"
      TRANSPORT: ${KVCORE_TRANSPORT:-plain}
    volumes: ["admin-secrets:/secrets/admin:ro", "nginx:/nginx:ro"]
    entrypoint: [python, -m, deploy.compose.smoke]

  redis-1:
    <<: *redis
    hostname: redis-1
    networks:
      default: {ipv4_address: "${KVCORE_NETWORK}.21"}

  redis-2:
    <<: *redis
    hostname: redis-2
    networks:
      default: {ipv4_address: "${KVCORE_NETWORK}.22"}

  redis-3:
    <<: *redis
    hostname: redis-3
    networks:
      default: {ipv4_address: "${KVCORE_NETWORK}.23"}

  sentinel-1:
    <<: *sentinel
    hostname: sentinel-1
    networks:
      default: {ipv4_address: "${KVCORE_NETWORK}.31"}
    volumes: ["config:/config:ro", "redis-secrets:/run/secrets:ro", "sentinel-1:/data"]

  sentinel-2:
    <<: *sentinel
    hostname: sentinel-2
    networks:
      default: {ipv4_address: "${KVCORE_NETWORK}.32"}
    volumes: ["config:/config:ro", "redis-secrets:/run/secrets:ro", "sentinel-2:/data"]

  sentinel-3:
    <<: *sentinel
    hostname: sentinel-3
    networks:
      default: {ipv4_address: "${KVCORE_NETWORK}.33"}
    volumes: ["config:/config:ro", "redis-secrets:/run/secrets:ro", "sentinel-3:/data"]

  rabbitmq-1:
    <<: *rabbitmq
    hostname: rabbitmq-1
    networks:
      default: {ipv4_address: "${KVCORE_NETWORK}.41"}
    ports: ["127.0.0.1:${RABBITMQ_CONSOLE_PORT}:15672"]
    volumes: ["config:/config:ro", "rabbitmq-secrets:/run/secrets:ro", "rabbitmq-1:/var/lib/rabbitmq"]

  rabbitmq-2:
    <<: *rabbitmq
    hostname: rabbitmq-2
    networks:
      default: {ipv4_address: "${KVCORE_NETWORK}.42"}
    volumes: ["config:/config:ro", "rabbitmq-secrets:/run/secrets:ro", "rabbitmq-2:/var/lib/rabbitmq"]

  rabbitmq-3:
    <<: *rabbitmq
    hostname: rabbitmq-3
    networks:
      default: {ipv4_address: "${KVCORE_NETWORK}.43"}
    volumes: ["config:/config:ro", "rabbitmq-secrets:/run/secrets:ro", "rabbitmq-3:/var/lib/rabbitmq"]

  prometheus:
    <<: *server
    profiles: [monitoring]
    image: prom/prometheus:v3.13.5
    ports: ["127.0.0.1:${PROMETHEUS_PORT}:9090"]
    command: [prometheus, --config.file=/config/prometheus/prometheus.yml, --storage.tsdb.path=/prometheus]
    volumes: ["config:/config:ro", "prometheus-secrets:/run/secrets:ro", "prometheus:/prometheus"]
    mem_limit: 512m
    healthcheck:
      test: [CMD, wget, -q, -O, /dev/null, "http://127.0.0.1:9090/-/ready"]
      interval: 10s
      start_period: 300s

  grafana:
    <<: *server
    profiles: [monitoring]
    image: grafana/grafana:13.3.2
    ports: ["127.0.0.1:${GRAFANA_PORT}:3000"]
    command: [/run.sh] # the entrypoint of the image
    environment:
      GF_PATHS_PROVISIONING: /config/grafana
      GF_SECURITY_ADMIN_PASSWORD__FILE: /run/secrets/grafana_password
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
      # Grafana 13 updates its bundled plugins in place. On a read-only file system, it then loses the Prometheus data source.
      GF_PLUGINS_PREINSTALL_AUTO_UPDATE: "false"
    volumes: ["config:/config:ro", "grafana-secrets:/run/secrets:ro", "grafana:/var/lib/grafana"]
    mem_limit: 512m
    healthcheck:
      test: [CMD, wget, -q, -O, /dev/null, "http://127.0.0.1:3000/api/health"]
      interval: 10s
      start_period: 300s

# Containers without a fixed address get one from ip_range.
networks:
  default:
    ipam:
      config:
        - subnet: ${KVCORE_NETWORK}.0/24
          ip_range: ${KVCORE_NETWORK}.128/25
          gateway: ${KVCORE_NETWORK}.1

volumes:
  admin-secrets:
  kvcore-secrets:
  redis-secrets:
  rabbitmq-secrets:
  database-secrets:
  prometheus-secrets:
  grafana-secrets:
  config:
  nginx:
  sentinel-1:
  sentinel-2:
  sentinel-3:
  rabbitmq-1:
  rabbitmq-2:
  rabbitmq-3:
  prometheus:
  grafana:
