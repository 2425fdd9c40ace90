# Without KVCORE_RESP_PORT, there is no port for Redis clients.
services:
  nginx:
    ports: []
