#!/bin/sh
# `./start.sh production` runs this script. docs/deploy/compose.md describes it.
set -eu

say() {
    echo "start.sh: $*" >&2
}

fail() {
    say "$*"
    exit 1
}

cd -- "$(dirname -- "$0")"

# The same order as for `docker compose` in the root: the environment, then the user's .env, then the defaults.
environment=$(export -p)
set -a
for file in ./.env ../../.env; do
    # shellcheck disable=SC1090 # only variables
    [ ! -e "$file" ] || . "$file"
done
set +a
eval "$environment"
: "${KVCORE_DATABASE:=cockroach}" "${KVCORE_TRANSPORT:=plain}"

no_docker() {
    fail "$1

Without Docker, the same servers can run as processes (docs/deploy/local.md). On Debian:
    apt install redis-server rabbitmq-server postgresql nginx-light python3-venv
    python3 -m venv .venv
    .venv/bin/pip install -e '.[production,deploy]'
    .venv/bin/python -m deploy.local up"
}

find_docker() {
    command -v docker >/dev/null || no_docker "install Docker: https://docs.docker.com/engine/install/"
    docker version >/dev/null 2>&1 || no_docker "Docker is not running, or you may not use it: $(docker version 2>&1 >/dev/null | tail -n 1)"
    if docker compose version >/dev/null 2>&1; then
        compose='docker compose'
    elif docker-compose version >/dev/null 2>&1; then
        compose=docker-compose
    else
        no_docker "install Docker Compose (Debian: apt install docker-compose)"
    fi
    export COMPOSE_FILE="${COMPOSE_FILE:-docker-compose.yml:docker-compose.$KVCORE_DATABASE.yml:docker-compose.$KVCORE_TRANSPORT.yml}"
}

refuse_previous_layout() {
    [ ! -e secrets/database_password ] || fail "$PWD/secrets/database_password belongs to an earlier installation, whose data this stack would not see.
Export its keys with the version that made it, move the folder secrets away, and import them with --keep-versions"
}

# Save the choice. Otherwise the next start without the option would switch to an empty CockroachDB.
choose_postgres() {
    KVCORE_DATABASE=postgres
    find_docker
    grep -qsx KVCORE_DATABASE=postgres ../../.env || printf '\nKVCORE_DATABASE=postgres\n' >>../../.env
    say "KVCORE_DATABASE=postgres is saved in .env"
}

warn_about_licence() {
    [ "$KVCORE_DATABASE" != cockroach ] || [ -n "$COCKROACH_LICENSE" ] ||
        say "COCKROACH_LICENSE is not set. After 7 days without a licence key, CockroachDB runs only 5 transactions at once, and
the others fail. Get a key (https://www.cockroachlabs.com/docs/stable/licensing-faqs), or use ./start.sh production --postgres"
}

# Print the name and status of each container that is not healthy. Successful jobs do not count.
not_ready() {
    docker ps --all --filter "label=com.docker.compose.project=$COMPOSE_PROJECT_NAME" \
        --filter label=com.docker.compose.oneoff=False --format '{{.Names}}	{{.Status}}' |
        grep -v -e '(healthy)' -e '	Exited (0) '
}

# Show the logs of containers that are not ready, and exit.
fail_with_logs() {
    not_ready | grep -v '	Created' | while IFS='	' read -r name status; do
        say "$name: $status. Last lines of its log:"
        docker logs --tail 20 "$name" 2>&1 | sed 's/^/    /' >&2
    done
    fail "$1. Containers keep running; ./start.sh production down stops them"
}

wait_until_ready() {
    waited_s=0
    while waiting=$(not_ready); do
        case $waiting in
        *unhealthy* | *'Exited ('[1-9]* | *Restarting*) fail_with_logs "a container failed" ;;
        esac
        [ "$waited_s" -lt 600 ] || fail_with_logs "not all containers are ready after 10 minutes"
        sleep 2 # between two checks of all containers
        waited_s=$((waited_s + 2))
    done
}

print_addresses() {
    token=$($compose run --rm -T setup cat api_token)
    url=http://127.0.0.1:$KVCORE_PORT
    [ "$KVCORE_TRANSPORT" != tls ] || url=https://$KVCORE_TLS_NAME:$KVCORE_TLS_PORT
    echo "
Console      $url/
API          $url/docs
Token        $token
RabbitMQ     http://127.0.0.1:$RABBITMQ_CONSOLE_PORT/  user: kvcore, password file: rabbitmq_password"
    [ "$KVCORE_DATABASE" != cockroach ] ||
        echo "CockroachDB  https://127.0.0.1:$COCKROACH_CONSOLE_PORT/  user: kvcore, password file: database_password"
    case ${COMPOSE_PROFILES-} in *monitoring*)
        echo "Prometheus   http://127.0.0.1:$PROMETHEUS_PORT/"
        echo "Grafana      http://127.0.0.1:$GRAFANA_PORT/  user: admin, password file: grafana_password"
        ;;
    esac
    echo "
To show a password: ./start.sh production compose run --rm setup cat rabbitmq_password
To stop everything and keep the data: ./start.sh production down"
}

up() {
    refuse_previous_layout
    find_docker
    warn_about_licence
    if [ "$KVCORE_TRANSPORT" = tls ]; then
        # NGINX reads the files as another user, so only their folder is private.
        { chmod 700 secrets && chmod 644 secrets/tls_certificate secrets/tls_key; } || fail "TLS needs these files in $PWD"
    fi
    say "building the image"
    $compose build >&2 || fail "could not build the image, see above"
    say "starting the containers, which takes a few minutes"
    $compose up --detach --remove-orphans >&2 || fail_with_logs "could not start the containers, see above"
    wait_until_ready
    $compose exec -T nginx nginx -s reload
    say "testing"
    $compose run --rm -T smoke-test >&2 || fail_with_logs "the test failed, see above"
    print_addresses
    warn_about_licence # the first warning has scrolled away
}

usage='usage: ./start.sh production [--postgres | down [--volumes] | compose ARGUMENT...]'
case $* in
'' | up) up ;;
-h | --help) echo "$usage" ;;
--postgres)
    refuse_previous_layout
    choose_postgres
    up
    ;;
down | 'down --volumes')
    find_docker
    $compose --profile monitoring "$@" --remove-orphans >&2
    if [ $# = 2 ]; then # Compose removes only the volumes that its files name
        for database in cockroach postgres; do
            [ "$database" = "$KVCORE_DATABASE" ] ||
                COMPOSE_FILE=docker-compose.yml:docker-compose.$database.yml:docker-compose.plain.yml $compose --profile monitoring "$@" --remove-orphans >&2
        done
    fi
    [ $# = 2 ] || say "the data is still there. To delete it: ./start.sh production down --volumes"
    ;;
'compose '*)
    find_docker
    shift
    $compose "$@"
    ;;
*) fail "$usage" ;;
esac
