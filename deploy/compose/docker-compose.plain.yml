# KVCORE_TRANSPORT=plain: HTTP with tokens.
services:
  nginx:
    ports: ["${KVCORE_ADDRESS}:${KVCORE_PORT:-8080}:8080"]
