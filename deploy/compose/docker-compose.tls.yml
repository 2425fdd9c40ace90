# KVCORE_TRANSPORT=tls: NGINX with the certificate and key in secrets/tls_certificate and secrets/tls_key.
services:
  setup:
    environment:
      NGINX_LISTEN: --listen 8443 --redirect-from 8080 --certificate /run/secrets/tls_certificate --key /run/secrets/tls_key

  nginx:
    ports: ["${KVCORE_ADDRESS}:${KVCORE_TLS_PORT}:8443"]
    secrets: [tls_certificate, tls_key]
    healthcheck:
      test: [CMD, curl, --silent, --fail, --insecure, --output, /dev/null, "https://127.0.0.1:8443/health/ready"]

  smoke-test:
    environment:
      KVCORE_URL: https://${KVCORE_TLS_NAME}:8443
    extra_hosts: ["${KVCORE_TLS_NAME}:${KVCORE_NETWORK}.10"]

secrets:
  tls_certificate: {file: ./secrets/tls_certificate}
  tls_key: {file: ./secrets/tls_key}
