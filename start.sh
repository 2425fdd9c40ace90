#!/bin/sh
# Runs a node on the embedded profile at 127.0.0.1:8000, in the foreground: SQLite, nothing else to install.
# `./start.sh production` starts the whole production stack in Docker instead: docs/deploy/compose.md
# `./start.sh local` runs the same stack without Docker: docs/deploy/local.md
#
# Installs into .venv beside this file if kvcore is missing, out of date or incomplete. Arguments are those of `kvctl serve`.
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
                                [--data FOLDER | --temporary] [--port 8080] [--resp-port PORT]
                                [--nodes 3] [--workers 2] [--set SETTING=VALUE]
       ./start.sh production    start the production stack in Docker

The first start installs kvcore into .venv, which takes about a minute.
OPTIONS are those of `kvctl serve`, such as --port 9000. See docs/reference/cli.md.

END
        "$venv/bin/python" -P -m kvcore.cli serve --help 2>/dev/null || true # only if it is installed
        exit
        ;;
    esac
done

# What was installed, and where from; the code itself is read from this folder and needs no new installation.
fingerprint=$(cd "$here" && echo "$here" && cksum constraints.txt pyproject.toml scripts/codemirror/*.js*)

# Succeed if the extras $1 are up to date and complete. The stamp is not enough, because pip and uv remove libraries.
has_extras() {
    [ "$(cat "$stamp-$1" 2>/dev/null)" = "$fingerprint" ] && has_libraries "$venv" "kvcore[$1]"
}

# Install kvcore with the extras $1, and say "installing $2". This is no subshell, because signals must reach run_python.
install_extras() {
    ensure_venv "$venv"
    rm -f "$stamp-$1" 2>/dev/null || fail "cannot write to $venv"

    echo "start.sh: installing $2" >&2
    cd "$here"
    # has_libraries needs `packaging`.
    install_with_pip "$venv" -e ".[$1]" packaging ||
        fail "the installation failed, see above. $(advise_new_venv "$venv")"
    cd "$OLDPWD"
    echo "$fingerprint" >"$stamp-$1"
}

if has_extras embedded,deploy; then
    require_former_plugins "$venv"
else
    ensure_venv "$venv"
    require_former_plugins "$venv"
    install_extras embedded,deploy "into $venv, which takes about a minute"
    [ -e "$here/kvcore/http/static/codemirror" ] ||
        echo "start.sh: npm is missing or failed, so the console edits in a plain text area: see docs/start/install.md" >&2
fi

# The drivers of the servers are installed when they are first needed, with the extra $1.
require_extra() {
    if ! has_extras "$1"; then
        install_extras "$1" "the drivers for PostgreSQL, Redis and RabbitMQ"
    fi
}

if [ "${1:-}" = local ]; then
    shift
    require_extra local
    download_group "$venv/bin/python" servers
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
