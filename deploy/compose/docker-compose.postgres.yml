# KVCORE_DATABASE=postgres: one PostgreSQL server.

x-store: &store
  environment:
    KVCORE_STORE__BACKEND: postgres
    KVCORE_STORE__POSTGRES__HOSTS: '["postgresql:5432"]'
    KVCORE_STORE__POSTGRES__PASSWORD_FILE: /run/secrets/database_password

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
      postgresql: {condition: service_healthy}

  postgresql:
    restart: unless-stopped
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    ulimits:
      nofile: {soft: 16384, hard: 16384}
    logging:
      driver: json-file
      options: {max-size: 10m, max-file: "5"}
    image: postgres:18.7-trixie
    user: "999:999" # the user postgres; /var/run/postgresql must belong to it
    tmpfs: ["/tmp:mode=1777,size=64m", "/var/run/postgresql:uid=999,gid=999,size=1m"]
    networks:
      default: {ipv4_address: "${KVCORE_NETWORK}.61"}
    # Wait for the script itself, because an existing volume can have /config/ready before `setup` has added the script.
    entrypoint: [sh, -c, 'until [ -e "$$1" ]; do sleep 1; done; exec sh "$$@"', wait, /config/scripts/postgresql.sh]
    command: [postgres, -c, max_connections=200] # 9 connections for each node and worker
    volumes: ["config:/config:ro", "database-secrets:/run/secrets:ro", "postgresql:/var/lib/postgresql"]
    shm_size: 128m
    mem_limit: 1g
    stop_grace_period: 60s
    healthcheck:
      test: [CMD, pg_isready, --quiet, --host=127.0.0.1, --username=kvcore]
      interval: 5s
      start_period: 300s

volumes:
  postgresql:
