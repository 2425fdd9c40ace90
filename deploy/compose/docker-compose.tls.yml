# KVCORE_TRANSPORT=tls: HTTPS with tokens, with the certificate and key in secrets/tls_certificate and secrets/tls_key.
services:
  setup:
    environment:
      TLS_NAME: ${KVCORE_TLS_NAME}
    volumes: ["./secrets:/tls:ro,z"] # z labels the folder for SELinux
    cap_add: [DAC_OVERRIDE] # the key belongs to another user

  nginx:
    ports: ["${KVCORE_ADDRESS}:${KVCORE_PORT:-8080}:8080", "${KVCORE_ADDRESS}:${KVCORE_TLS_PORT}:8443"]
