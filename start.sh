#!/bin/sh
# Runs a node on the embedded profile at 127.0.0.1:8000, in the foreground: SQLite, nothing else to install.
# `./start.sh production` starts the whole production stack in Docker instead: docs/deploy/compose.md
# `./start.sh local` runs the same stack without Docker: docs/deploy/local.md
#
# Creates .venv beside this file if it is missing or out of date. Arguments are those of `kvctl serve`.
# KVCORE_HTTP__PORT and KVCORE_STORE__SQLITE__PATH change the port and the database path, as does any other setting.
set -eu

fail() {
    echo "start.sh: $*" >&2
    exit 1
}

here=$(CDPATH='' cd -- "$(dirname -- "$0")" && pwd -P)

if [ "${1:-}" = production ]; then
    shift
    exec sh "$here/deploy/compose/production.sh" "$@"
fi

. "$here/scripts/venv.sh"

venv=$here/.venv
stamp=$venv/installed

for argument in "$@"; do
    case $argument in
    -h | --help)
        cat <<'END'
Usage: ./start.sh [OPTIONS]     run a node on SQLite at 127.0.0.1:8000
       ./start.sh local         download Redis, RabbitMQ, PostgreSQL and NGINX, and run the production stack
                                [--data FOLDER] [--port 8080] [--resp-port PORT] [--nodes 3] [--workers 2]
                                [--set SETTING=VALUE]
       ./start.sh production    start the production stack in Docker

The first start installs kvcore into .venv, which takes about a minute.
OPTIONS are those of `kvctl serve`, such as --port 9000. See docs/reference/cli.md.

END
        "$venv/bin/python" -P -m kvcore.cli serve --help 2>/dev/null || true # only if it is installed
        exit
        ;;
    esac
done

# Install kvcore with the extras $1. This is no subshell, because signals must reach run_python.
install_extras() {
    cd "$here"
    run_python "$venv/bin/python" -m pip install --quiet --disable-pip-version-check -c constraints.txt -e ".[$1]" >&2 ||
        fail "the installation failed, see above"
    cd "$OLDPWD"
}

# What was installed, and where from; the code itself is read from this folder and needs no new installation.
fingerprint=$(cd "$here" && echo "$here" && cksum constraints.txt pyproject.toml scripts/codemirror/*.js*)

if [ "$(cat "$stamp" 2>/dev/null)" != "$fingerprint" ] || ! "$venv/bin/python" -P -c 'import kvcore' 2>/dev/null; then
    python=$(find_python) || exit 1
    echo "start.sh: installing into $venv, which takes about a minute" >&2
    rm -f "$stamp" 2>/dev/null || fail "cannot write to $here"
    ensure_venv "$venv" "$python"
    install_extras embedded,deploy
    [ -e "$here/kvcore/http/static/codemirror" ] ||
        echo "start.sh: npm is missing or failed, so the console edits in a plain text area: see docs/start/install.md" >&2
    echo "$fingerprint" >"$stamp"
fi

# The drivers of the servers are installed when they are first needed, with the extra $1.
require_extra() {
    if [ "$(cat "$stamp-$1" 2>/dev/null)" != "$fingerprint" ]; then
        echo "start.sh: installing the drivers for PostgreSQL, Redis and RabbitMQ" >&2
        install_extras "$1"
        echo "$fingerprint" >"$stamp-$1"
    fi
}

if [ "${1:-}" = local ]; then
    shift
    require_extra local
    run_python "$venv/bin/python" -P -m deploy.downloads servers
    exec "$venv/bin/python" -P -m deploy.local "$@"
fi

# KVCORE_URL is for kvctl, and names no server.
settings="$* $(env | grep '^KVCORE_' | grep -v '^KVCORE_URL=' || true) $(grep -v '^#' "${KVCORE_CONFIG:-kvcore.toml}" 2>/dev/null || true)"
case $settings in
*://* | *--config* | *production* | *postgres* | *cockroach* | *redis* | *rabbitmq*)
    require_extra production
    ;;
esac

# Keep the data beside this file, unless the settings choose another path.
if [ -z "${KVCORE_STORE__SQLITE__PATH:-}${KVCORE_CONFIG:-}" ] && [ ! -e kvcore.toml ]; then
    case " $*" in
    *" --config"*) ;;
    *) export KVCORE_STORE__SQLITE__PATH="$here/data/kvcore.db" ;;
    esac
fi
# -P: modules in the current folder must not shadow kvcore's.
exec "$venv/bin/python" -P -m kvcore.cli serve "$@"
