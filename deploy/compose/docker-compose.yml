# kvcore on one machine: docs/deploy/compose.md. The other compose files add a database, and plain HTTP or TLS.
# Keep them valid for docker-compose 1.29. The defaults of the variables are in .env.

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
  depends_on:
    setup: {condition: service_completed_successfully}

x-kvcore: &kvcore
  <<: *service
  image: kvcore:${KVCORE_VERSION}
  pull_policy: never # the service setup builds it
  environment:
    KVCORE_CACHE__REDIS__MAX_KEYS: ${CACHE_MAX_KEYS}
    KVCORE_HTTP__TRUSTED_PROXIES: '["${KVCORE_NETWORK}.10"]'
  volumes:
    - ./kvcore.toml:/etc/kvcore/kvcore.toml:ro
    - kvcore-secrets:/run/secrets:ro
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

# No mem_limit: it would have to follow CACHE_MAX_MEMORY.
x-redis: &redis
  <<: *service
  image: redis:8.10.2-trixie
  user: redis
  environment:
    CACHE_MAX_MEMORY: ${CACHE_MAX_MEMORY}
  volumes: ["./scripts:/scripts:ro", "redis-secrets:/run/secrets:ro"]
  entrypoint: [sh, /scripts/redis.sh, server]
  healthcheck:
    test: [CMD, sh, /scripts/redis.sh, check_server]
    interval: 10s
    start_period: 300s

x-sentinel: &sentinel
  <<: *redis
  environment: {}
  mem_limit: 64m
  entrypoint: [sh, /scripts/redis.sh, sentinel]
  healthcheck:
    test: [CMD, sh, /scripts/redis.sh, check_sentinel]
    interval: 10s
    start_period: 300s

# The nodes must not depend on each other: after a stop of the whole cluster, none becomes healthy alone.
x-rabbitmq: &rabbitmq
  <<: *service
  image: rabbitmq:4.3.8-management
  user: rabbitmq
  environment:
    HOME: /var/lib/rabbitmq
    RABBITMQ_CONFIG_FILE: /tmp/rabbitmq.conf
    RABBITMQ_ENABLED_PLUGINS_FILE: /tmp/enabled_plugins
    RABBITMQ_LOGS: "-"
    RABBITMQ_LOG_BASE: /tmp
    # Each scheduler takes memory, and by default there is one for each core of the machine.
    RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS: +S 2:2 -kernel net_ticktime 10
  mem_limit: 640m
  stop_grace_period: 60s
  entrypoint: [sh, /scripts/rabbitmq.sh]
  # The port opens when the node has joined. rabbitmq-diagnostics would take a second of CPU time for each check.
  healthcheck:
    test: [CMD, bash, -c, "</dev/tcp/127.0.0.1/5672"]
    interval: 10s
    start_period: 300s

services:
  # Creates the secrets and the configuration of NGINX, then ends.
  setup:
    <<: *job
    build:
      context: ../..
      dockerfile: deploy/compose/Dockerfile
      args: {PYTHON_IMAGE: "${PYTHON_IMAGE}", VERSION: "${KVCORE_VERSION}"}
    user: root # the owner of new volumes
    working_dir: /secrets/admin
    environment:
      GATEWAY: ${KVCORE_NETWORK}.1
      NGINX_OPTIONS: ${KVCORE_NGINX_OPTIONS}
    volumes:
      - ./scripts:/scripts:ro
      - ./kvcore.toml:/etc/kvcore/kvcore.toml:ro
      - ../nginx:/source/deploy/nginx:ro
      - nginx:/nginx
      - admin-secrets:/secrets/admin
      - kvcore-secrets:/secrets/kvcore
      - redis-secrets:/secrets/redis
      - rabbitmq-secrets:/secrets/rabbitmq
      - database-secrets:/secrets/database
      - grafana-secrets:/secrets/grafana
    entrypoint: [env]
    command: [sh, /scripts/setup.sh]

  nginx:
    <<: *service
    image: nginx:1.31.10-trixie
    user: nginx
    networks:
      default: {ipv4_address: "${KVCORE_NETWORK}.10"}
    ports: ["${KVCORE_ADDRESS}:${KVCORE_PORT}:8080"]
    tmpfs: ["/tmp:mode=1777,size=768m"] # for request bodies
    volumes:
      - ./nginx/nginx.conf:/etc/nginx/nginx.conf:ro
      - nginx:/etc/kvcore:ro
    mem_limit: 1g
    entrypoint: [nginx, -g, "daemon off;"]
    healthcheck:
      test: [CMD, curl, --silent, --fail, --output, /dev/null, "http://127.0.0.1:8080/health/ready"]
      interval: 5s
      start_period: 300s
    depends_on:
      api-1: {condition: service_healthy}
      api-2: {condition: service_healthy}
      api-3: {condition: service_healthy}

  api-1:
    <<: *kvcore
    networks:
      default: {ipv4_address: "${KVCORE_NETWORK}.11"}

  api-2:
    <<: *kvcore
    networks:
      default: {ipv4_address: "${KVCORE_NETWORK}.12"}

  api-3:
    <<: *kvcore
    networks:
      default: {ipv4_address: "${KVCORE_NETWORK}.13"}

  worker:
    <<: *kvcore
    command: [worker]
    scale: 2

  # Creates or updates the database schema, then ends.
  migrate:
    <<: *job
    command: [store, migrate]

  # docker compose run --rm smoke-test
  smoke-test:
    <<: *job
    profiles: [smoke-test]
    environment: {}
    volumes: ["./scripts:/scripts:ro", "admin-secrets:/secrets/admin:ro"]
    entrypoint: [sh, /scripts/smoke-test.sh]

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
    volumes: ["./scripts:/scripts:ro", "redis-secrets:/run/secrets:ro", "sentinel-1:/data"]

  sentinel-2:
    <<: *sentinel
    hostname: sentinel-2
    networks:
      default: {ipv4_address: "${KVCORE_NETWORK}.32"}
    volumes: ["./scripts:/scripts:ro", "redis-secrets:/run/secrets:ro", "sentinel-2:/data"]

  sentinel-3:
    <<: *sentinel
    hostname: sentinel-3
    networks:
      default: {ipv4_address: "${KVCORE_NETWORK}.33"}
    volumes: ["./scripts:/scripts:ro", "redis-secrets:/run/secrets:ro", "sentinel-3:/data"]

  rabbitmq-1:
    <<: *rabbitmq
    hostname: rabbitmq-1
    networks:
      default: {ipv4_address: "${KVCORE_NETWORK}.41"}
    ports: ["127.0.0.1:${RABBITMQ_CONSOLE_PORT}:15672"]
    volumes:
      - ./scripts:/scripts:ro
      - ./rabbitmq.conf:/etc/kvcore/rabbitmq.conf:ro
      - rabbitmq-secrets:/run/secrets:ro
      - rabbitmq-1:/var/lib/rabbitmq

  rabbitmq-2:
    <<: *rabbitmq
    hostname: rabbitmq-2
    networks:
      default: {ipv4_address: "${KVCORE_NETWORK}.42"}
    volumes:
      - ./scripts:/scripts:ro
      - ./rabbitmq.conf:/etc/kvcore/rabbitmq.conf:ro
      - rabbitmq-secrets:/run/secrets:ro
      - rabbitmq-2:/var/lib/rabbitmq

  rabbitmq-3:
    <<: *rabbitmq
    hostname: rabbitmq-3
    networks:
      default: {ipv4_address: "${KVCORE_NETWORK}.43"}
    volumes:
      - ./scripts:/scripts:ro
      - ./rabbitmq.conf:/etc/kvcore/rabbitmq.conf:ro
      - rabbitmq-secrets:/run/secrets:ro
      - rabbitmq-3:/var/lib/rabbitmq

  prometheus:
    <<: *service
    profiles: [monitoring]
    image: prom/prometheus:v3.13.3
    ports: ["127.0.0.1:${PROMETHEUS_PORT}:9090"]
    command: [--config.file=/etc/prometheus/prometheus.yml, --storage.tsdb.path=/prometheus]
    volumes:
      - ./prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ../monitoring/alerts.yml:/etc/prometheus/alerts.yml:ro
      - prometheus:/prometheus
    mem_limit: 512m
    healthcheck:
      test: [CMD, wget, -q, -O, /dev/null, "http://127.0.0.1:9090/-/ready"]
      interval: 10s
      start_period: 300s

  grafana:
    <<: *service
    profiles: [monitoring]
    image: grafana/grafana:13.3.2
    ports: ["127.0.0.1:${GRAFANA_PORT}:3000"]
    environment:
      GF_SECURITY_ADMIN_PASSWORD__FILE: /run/secrets/grafana_password
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
    volumes:
      - ./grafana/datasource.yml:/etc/grafana/provisioning/datasources/kvcore.yml:ro
      - ./grafana/dashboards.yml:/etc/grafana/provisioning/dashboards/kvcore.yml:ro
      - ../monitoring/dashboards:/etc/kvcore-dashboards:ro
      - grafana:/var/lib/grafana
      - grafana-secrets:/run/secrets:ro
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
  grafana-secrets:
  nginx:
  sentinel-1:
  sentinel-2:
  sentinel-3:
  rabbitmq-1:
  rabbitmq-2:
  rabbitmq-3:
  prometheus:
  grafana:
