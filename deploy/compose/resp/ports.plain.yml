# The port for Redis clients, with tokens.
services:
  nginx:
    ports: ["${KVCORE_ADDRESS}:${KVCORE_RESP_PORT}:6380"]
