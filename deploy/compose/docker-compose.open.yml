# KVCORE_TRANSPORT=open: HTTP without tokens, for this machine only. KVCORE_ADDRESS has no effect.

x-open: &open
  environment:
    KVCORE_AUTH__MODE: none
    # Without this list, a web page could point its own name at this machine and read all keys. localhost and addresses are
    # always allowed. The smoke test uses the name nginx, and Prometheus uses the names of the nodes.
    KVCORE_HTTP__HOSTS: '["nginx", "api-1", "api-2", "api-3", "api-4", "api-5", "api-6", "api-7", "api-8"]'

services:
  api-1: *open
  api-2: *open
  api-3: *open
  api-4: *open
  api-5: *open
  api-6: *open
  api-7: *open
  api-8: *open

  nginx:
    ports: ["127.0.0.1:${KVCORE_PORT:-80}:8080"]
