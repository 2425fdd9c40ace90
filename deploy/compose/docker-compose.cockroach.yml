# KVCORE_DATABASE=cockroach: three CockroachDB nodes with TLS.

x-store: &store
  environment:
    KVCORE_STORE__BACKEND: cockroach
    KVCORE_STORE__COCKROACH__HOSTS: '["cockroach-1:26257", "cockroach-2:26257", "cockroach-3:26257"]'
    KVCORE_STORE__COCKROACH__PASSWORD_FILE: /run/secrets/database_password
    KVCORE_STORE__COCKROACH__TLS: verify-full
    KVCORE_STORE__COCKROACH__TLS_CA_FILE: /run/secrets/ca.crt

x-cockroach: &cockroach
  image: cockroachdb/cockroach:v25.4.18 # a release with long-term support
  user: root # the owner of new volumes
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
  extra_hosts:
    - cockroach-1:${KVCORE_NETWORK}.51
    - cockroach-2:${KVCORE_NETWORK}.52
    - cockroach-3:${KVCORE_NETWORK}.53
  mem_limit: 1536m
  stop_grace_period: 60s
  entrypoint: [sh, -c, 'until [ -e /config/ready ]; do sleep 1; done; exec sh /config/scripts/cockroach.sh "$$@"', wait]
  command: [node]
  healthcheck:
    test: [CMD, curl, --silent, --fail, --insecure, --output, /dev/null, "https://127.0.0.1:8080/health?ready=1"]
    interval: 10s
    start_period: 300s

services:
  api-1: *store
  api-2: *store
  api-3: *store
  api-4: *store
  api-5: *store
  api-6: *store
  api-7: *store
  api-8: *store
  worker: *store

  migrate:
    <<: *store
    depends_on:
      cockroach-init: {condition: service_completed_successfully}

  cockroach-certificates:
    <<: *cockroach
    command: [certificates]
    volumes: ["config:/config:ro", "cockroach-root:/certs", "cockroach-nodes:/nodes", "kvcore-secrets:/kvcore"]
    restart: "no"
    healthcheck: {disable: true}
    depends_on:
      setup: {condition: service_completed_successfully}

  # Creates the cluster, the database and the user, and sets the licence key. No node is healthy before that.
  cockroach-init:
    <<: *cockroach
    command: [init]
    environment:
      COCKROACH_HOST: cockroach-1
      COCKROACH_CERTS_DIR: /certs
      COCKROACH_CONNECT_TIMEOUT: "300" # after a restart, a node accepts SQL only when it has found the others
      LICENSE_KEY: ${COCKROACH_LICENSE}
    volumes: ["config:/config:ro", "cockroach-root:/certs:ro", "database-secrets:/run/secrets:ro"]
    restart: "no"
    healthcheck: {disable: true}
    depends_on:
      cockroach-certificates: {condition: service_completed_successfully}
      cockroach-1: {condition: service_started}
      cockroach-2: {condition: service_started}
      cockroach-3: {condition: service_started}

  cockroach-1:
    <<: *cockroach
    hostname: cockroach-1
    networks:
      default: {ipv4_address: "${KVCORE_NETWORK}.51"}
    ports: ["127.0.0.1:${COCKROACH_CONSOLE_PORT}:8080"]
    volumes: ["config:/config:ro", "cockroach-nodes:/certs:ro", "cockroach-1:/cockroach/cockroach-data"]

  cockroach-2:
    <<: *cockroach
    hostname: cockroach-2
    networks:
      default: {ipv4_address: "${KVCORE_NETWORK}.52"}
    volumes: ["config:/config:ro", "cockroach-nodes:/certs:ro", "cockroach-2:/cockroach/cockroach-data"]

  cockroach-3:
    <<: *cockroach
    hostname: cockroach-3
    networks:
      default: {ipv4_address: "${KVCORE_NETWORK}.53"}
    volumes: ["config:/config:ro", "cockroach-nodes:/certs:ro", "cockroach-3:/cockroach/cockroach-data"]

volumes:
  cockroach-root:
  cockroach-nodes:
  cockroach-1:
  cockroach-2:
  cockroach-3:
