#!/bin/sh
# Creates the passwords and the token that are missing, and renders the configuration of NGINX.
# Containers run as different users, so the files are readable by everyone. Each container mounts only its own folder of /secrets.
set -eu
umask 022

# Usage: password NAME FOLDER...
password() {
    name=$1
    shift
    [ -s "/secrets/admin/$name" ] || od -An -v -N 24 -t x1 /dev/urandom | tr -d ' \n' >"/secrets/admin/$name"
    for folder; do
        cmp -s "/secrets/admin/$name" "/secrets/$folder/$name" || cp "/secrets/admin/$name" "/secrets/$folder/$name"
    done
}

password redis_password redis kvcore
password rabbitmq_password rabbitmq kvcore
password erlang_cookie rabbitmq
password database_password database kvcore
password grafana_password grafana

if [ ! -s /secrets/admin/api_token ]; then
    kvctl token create "start-$(date +%s)" --scope read --scope write --scope admin --file /secrets/kvcore/tokens.toml \
        >/secrets/admin/api_token
fi
chmod 644 /secrets/kvcore/tokens.toml

cd /source
# Requests from this machine come from the gateway, or from 192.168.65.1 on Docker Desktop. The console needs /admin and /metrics.
# shellcheck disable=SC2086 # lists of words
python -m deploy.nginx --node api-1:8000 --node api-2:8000 --node api-3:8000 --limits /etc/kvcore/kvcore.toml \
    --internal "$GATEWAY" --internal 192.168.65.1 --access-log /dev/stdout --maintenance-file /tmp/kvcore.maintenance \
    --output /nginx/kvcore.conf $NGINX_LISTEN $NGINX_OPTIONS
