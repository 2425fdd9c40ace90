# The production stack, for `docker compose up -d` with Compose 2.24 or later. See docs/deploy/compose.md.
name: kvcore
include:
  - path:
      - deploy/compose/docker-compose.yml
      - deploy/compose/docker-compose.${KVCORE_DATABASE:-cockroach}.yml
      - deploy/compose/docker-compose.${KVCORE_TRANSPORT:-plain}.yml
