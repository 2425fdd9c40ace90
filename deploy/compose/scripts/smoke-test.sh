#!/bin/sh
# Tests all tiers through NGINX.
set -eu
KVCORE_TOKEN=$(cat /secrets/admin/api_token)
export KVCORE_TOKEN
key=smoke-test/$(date +%s)

is_healthy() {
    kvctl health --json | python -c 'import json, sys; sys.exit(json.load(sys.stdin)["status"] != "healthy")'
}

# A listing shows only what a worker has stored.
is_stored() {
    kvctl list "$key" | grep -qF "$key"
}

wait_until() {
    deadline=$(($(date +%s) + 120))
    until "$1"; do
        if [ "$(date +%s)" -gt "$deadline" ]; then
            echo "$1 is still false after 2 minutes" >&2
            kvctl health
            exit 1
        fi
        sleep 2
    done
}

wait_until is_healthy
kvctl put "$key" hello --ack accepted
wait_until is_stored
[ "$(kvctl get "$key")" = hello ]
kvctl delete "$key" --ack stored
