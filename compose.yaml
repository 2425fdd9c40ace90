# The production stack, for `docker compose up -d` with Compose 2.24 or later. See docs/deploy/compose.md.
# It has no name, so that Compose names the stack after the folder, and a clone in another folder gets its own.
include:
  - path:
      - deploy/compose/docker-compose.yml
      - deploy/compose/docker-compose.${KVCORE_DATABASE:-cockroach}.yml
      - deploy/compose/docker-compose.${KVCORE_TRANSPORT:-plain}.yml
