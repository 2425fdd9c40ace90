# The port for Redis clients, without tokens, for this machine only.
services:
  nginx:
    ports: ["127.0.0.1:${KVCORE_RESP_PORT}:6380"]
