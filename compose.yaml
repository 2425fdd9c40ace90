# The production stack, for `docker compose up -d` with Compose 2.24 or later. See docs/deploy/compose.md.
# It has no name, so that Compose names the stack after the folder, and a clone in another folder gets its own.
include:
  - path:
      - deploy/compose/docker-compose.yml
      - deploy/compose/docker-compose.${KVCORE_DATABASE:-cockroach}.yml
      - deploy/compose/docker-compose.${KVCORE_TRANSPORT:-plain}.yml
      # Compose cannot leave out one port, so KVCORE_RESP_PORT chooses between files.
      - deploy/compose/resp/ports${KVCORE_RESP_PORT:+.${KVCORE_TRANSPORT:-plain}}.yml
