#!/bin/sh
# `./start.sh production [down]` runs this script. docs/deployment/compose.md describes it.
set -eu

say() {
    echo "start.sh: $*" >&2
}

fail() {
    say "$*"
    exit 1
}

cd -- "$(dirname -- "$0")"

# Print the value of a variable: from the environment, or else from .env.
setting() {
    eval "value=\${$1-}"
    [ -n "$value" ] || value=$(sed -n "s/^$1=//p" .env)
    echo "$value"
}

find_docker() {
    command -v docker >/dev/null || fail "install Docker: https://docs.docker.com/engine/install/ (Debian: apt install docker.io docker-compose)"
    docker version >/dev/null 2>&1 || fail "Docker is not running, or you may not use it: $(docker version 2>&1 >/dev/null | tail -n 1)"
    if docker compose version >/dev/null 2>&1; then
        compose='docker compose'
    elif docker-compose version >/dev/null 2>&1; then
        compose=docker-compose
    else
        fail "install Docker Compose (Debian: apt install docker-compose)"
    fi
}

# Run a program of the image as the current user, with the repository as its folder.
run_in_image() {
    program=$1
    shift
    docker run --rm --network none --user "$(id -u):$(id -g)" --volume "$(cd ../.. && pwd):/source:ro" --workdir /source \
        --volume "$PWD/secrets/tokens:/tokens" --entrypoint "$program" "kvcore:$(setting KVCORE_VERSION)" "$@"
}

# Containers read the secrets as different users, so the files are readable by everyone. Only their folder is private.
make_secrets() {
    mkdir -p secrets/tokens
    chmod 700 secrets
    for name in redis_password rabbitmq_password database_password grafana_password; do
        [ -s "secrets/$name" ] || od -An -v -N 24 -t x1 /dev/urandom | tr -d ' \n' >"secrets/$name"
    done
    if [ ! -s secrets/api_token ]; then
        run_in_image kvctl token create "start-$(date +%s)" --scope read --scope write --file /tokens/tokens.toml >secrets/api_token ||
            fail "could not create a token, see above"
    fi
    chmod 755 secrets/tokens
    chmod 444 secrets/*_* secrets/tokens/tokens.toml
}

render_nginx() {
    case $(setting COMPOSE_FILE) in
    *tls*) set -- --listen 8443 --redirect-from 8080 --certificate /run/secrets/tls_certificate --key /run/secrets/tls_key ;;
    *) set -- --listen 8080 ;;
    esac
    # shellcheck disable=SC2046 # the setting is a list of words
    run_in_image python -m deploy.nginx --node api-1:8000 --node api-2:8000 --node api-3:8000 --access-log /dev/stdout \
        --maintenance-file /tmp/kvcore.maintenance "$@" $(setting KVCORE_NGINX_OPTIONS) >nginx/kvcore.conf ||
        fail "could not render the configuration of NGINX, see above"
    chmod 644 nginx/kvcore.conf
}

# Print the name and status of each container that is not healthy. Jobs that ended well do not count.
not_ready() {
    docker ps --all --filter "label=com.docker.compose.project=$(setting COMPOSE_PROJECT_NAME)" --format '{{.Names}}	{{.Status}}' |
        grep -v -e '(healthy)' -e '	Exited (0) '
}

# Show the logs of containers that are not ready, and exit.
give_up() {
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
        *unhealthy* | *'Exited ('[1-9]* | *Restarting*) give_up "a container failed" ;;
        esac
        [ "$waited_s" -lt 600 ] || give_up "not all containers are ready after 10 minutes"
        sleep 2 # between two checks of all containers
        waited_s=$((waited_s + 2))
    done
}

up() {
    find_docker
    say "building the image"
    $compose build >&2 || fail "could not build the image, see above"
    make_secrets
    render_nginx
    say "starting the containers, which takes a minute or two"
    $compose up --detach --remove-orphans >&2 || give_up "could not start the containers, see above"
    wait_until_ready
    $compose exec -T nginx nginx -s reload
    say "testing"
    $compose run --rm smoke-test >&2 || give_up "the test failed, see above"

    case $(setting COMPOSE_FILE) in
    *tls*) url=https://$(setting KVCORE_TLS_NAME):$(setting KVCORE_TLS_PORT) ;;
    *) url=http://127.0.0.1:$(setting KVCORE_PORT) ;;
    esac
    cat <<EOF

kvcore       $url/  token: $PWD/secrets/api_token
RabbitMQ     http://127.0.0.1:$(setting RABBITMQ_CONSOLE_PORT)/  user: kvcore, password: secrets/rabbitmq_password
Prometheus   http://127.0.0.1:$(setting PROMETHEUS_PORT)/
Grafana      http://127.0.0.1:$(setting GRAFANA_PORT)/  user: admin, password: secrets/grafana_password

To stop everything and keep the data: ./start.sh production down
EOF
}

down() {
    find_docker
    $compose down --remove-orphans >&2
    say "the data is still there. To delete it: cd $PWD && $compose down --volumes"
}

case ${1-up}${2+ } in
up | down) "${1-up}" ;;
*) fail "usage: ./start.sh production [down]" ;;
esac
