# The test certificate is its own authority.
services:
  smoke-test:
    environment:
      SSL_CERT_FILE: /run/secrets/tls_certificate
    secrets: [tls_certificate]
