# KVCORE_TRANSPORT=plain: NGINX without TLS.
services:
  setup:
    environment:
      NGINX_LISTEN: --listen 8080

  smoke-test:
    environment:
      KVCORE_URL: http://nginx:8080
