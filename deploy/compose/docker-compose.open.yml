# KVCORE_TRANSPORT=open: HTTP without tokens, for this machine only. KVCORE_ADDRESS has no effect.

x-open: &open
  environment:
    KVCORE_AUTH__MODE: none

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
