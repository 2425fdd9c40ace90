#!/bin/sh
# Runs the tests of the plugins on RabbitMQ 4, Redis 8 and PostgreSQL 18, which micromamba installs. Arguments go to pytest.
# NEWEST_SERVERS names a folder that keeps the servers for the next run. All users must be able to read it.
set -eu

if ! command -v micromamba >/dev/null; then
    echo "micromamba is not installed: see https://mamba.readthedocs.io" >&2
    exit 1
fi
if [ -z "${NEWEST_SERVERS:-}" ]; then
    folder=$(mktemp -d)
    trap 'rm -rf "$folder"' EXIT
    chmod 755 "$folder" # root runs PostgreSQL as another user
    NEWEST_SERVERS=$folder/servers
fi
[ -x "$NEWEST_SERVERS/bin/postgres" ] ||
    micromamba create --yes --quiet --prefix "$NEWEST_SERVERS" --channel conda-forge rabbitmq-server=4 redis-server=8 postgresql=18

python=$(command -v python)
export SERVERS_PATH="$NEWEST_SERVERS/bin" PATH="$NEWEST_SERVERS/bin:$PATH"
"$python" -m pytest --slow tests/plugins/cache_redis tests/plugins/queue_rabbitmq tests/plugins/store_cockroach "$@"
