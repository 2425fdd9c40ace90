#!/bin/sh
# `./start.sh production` runs this script. docs/deploy/compose.md describes it.
# shellcheck disable=SC2046,SC2086 # lists of services and containers are split into words
set -euf

usage='Usage: ./start.sh production [OPTION...]        start the stack in Docker, or update it while it runs
       ./start.sh production backup FOLDER      save the database and the tokens in a new folder
       ./start.sh production restore FOLDER     replace them with a backup; --yes does not ask
       ./start.sh production down [--volumes]   stop the stack; --volumes deletes its data

These options are saved in .env, and apply to later starts too:
  --postgres     use PostgreSQL instead of CockroachDB
  --open         serve http://localhost without tokens, for this machine only
  --tls NAME     serve https://NAME, with the certificate in deploy/compose/secrets
  --plain        serve HTTP with tokens (default)
  --resp-port N  also serve Redis clients on this port, such as 6380, or "off" (default)
  --nodes N      run 3 to 8 nodes (default: 3)
  --workers N    run N workers (default: 2)

These apply once:
  --servers      also restart the servers whose settings have changed, one at a time
  --take-over    use a stack that was started from another folder'

caller=$PWD
cd -P -- "$(dirname -- "$0")/../.."
. deploy/compose/production/stack.sh
. deploy/compose/production/checks.sh
. deploy/compose/production/update.sh
. deploy/compose/production/backup.sh

# ---- Arguments ----

action=up folder='' nodes='' restart_servers='' take_over='' confirmed='' volumes=''
arguments=${1:+ $*}

# Usage: check_number OPTION VALUE MIN MAX
check_number() {
    case $2 in '' | *[!0-9]* | 0* | ??????*) ;; *) [ "$2" -lt "$3" ] || [ "$2" -gt "$4" ] || return 0 ;; esac
    fail "$1 needs a number from $3 to $4"
}

while [ $# -gt 0 ]; do
    case $action:$1 in
    *:-h | *:--help) echo "$usage" && exit ;;
    up:up | up:down) action=$1 ;;
    up:backup | up:restore)
        case ${2:--} in
        -*) fail "$1 needs a folder, such as: ./start.sh production $1 ~/kvcore-backup" ;;
        /*) folder=${2%/} ;;
        *) folder=$caller/${2%/} ;;
        esac
        action=$1
        shift
        ;;
    up:--postgres) export KVCORE_DATABASE=postgres ;;
    up:--open | up:--plain) export KVCORE_TRANSPORT="${1#--}" ;;
    up:--tls)
        case ${2:--} in -*) fail "--tls needs the name in the certificate, such as --tls kv.example.com" ;; esac
        export KVCORE_TRANSPORT=tls KVCORE_TLS_NAME="$2"
        shift
        ;;
    up:--resp-port)
        [ "${2-}" = off ] || check_number "$1" "${2-}" 1 65535
        export KVCORE_RESP_PORT="${2#off}"
        shift
        ;;
    up:--nodes) check_number "$1" "${2-}" 3 8 && nodes=$2 && shift ;;
    up:--workers) check_number "$1" "${2-}" 1 16 && export KVCORE_WORKERS="$2" && shift ;;
    up:--servers) restart_servers=true ;;
    *:--take-over) take_over=true ;;
    restore:--yes) confirmed=true ;;
    down:--volumes) volumes=--volumes ;;
    *) fail "unexpected argument: $1

$usage" ;;
    esac
    shift
done

# The commands that this script prints must work in the folder of the caller.
enter=
[ "$(cd -P -- "$caller" 2>/dev/null && pwd)" = "$PWD" ] || enter="cd $(quote "$PWD") && "
script="$enter./start.sh production"
retry=$script$arguments
use_postgres="$script --postgres"
[ "$action" != up ] || use_postgres="$retry --postgres"
[ "$action" != restore ] || retry="$script restore $(quote "$folder")${take_over:+ --take-over}"

# ---- Settings ----

# Each node after the third is a profile of Compose.
choose_nodes() {
    profiles=$(setting PROFILES | tr , '\n' | grep -v -e '^api-' -e '^$' || true)
    COMPOSE_PROFILES=$(echo $profiles $(awk -v last="$1" 'BEGIN { for (n = 4; n <= last; n++) print "api-" n }') | tr ' ' ,)
    export COMPOSE_PROFILES
    read_config
}

# Save the options, and the variables from the environment. Otherwise the next start would undo them, and turn off TLS, for example.
save_settings() {
    export COMPOSE_PROJECT_NAME="$project" # so that the stack keeps its name if the folder is renamed
    for name in COMPOSE_PROJECT_NAME $(sed -n 's/^\([A-Z_]*\)=.*/\1/p' deploy/compose/.env); do
        value=$(printenv "$name") || continue
        case $value in
        *"'"*) fail "$name must not contain the character '" ;;
        *[!A-Za-z0-9_.,:/-]*) value="'$value'" ;;
        esac
        ! printf '%s\n' "$name=$value" | grep -qsxF -f /dev/stdin .env || continue # no licence key in the arguments
        # Without -a, grep would drop the lines that are not valid in the encoding of the locale.
        others=$(grep -asv "^\(export \)\{0,1\}$name *=" .env || true)
        [ "$name" != COCKROACH_LICENSE ] || { touch .env && chmod 600 .env; }
        { [ -z "$others" ] || printf '%s\n' "$others"; printf '%s\n' "$name=$value"; } >.env
        say "saved $name in .env"
    done
}

# ---- Output ----

print_addresses() {
    address=$(ports | awk '$1 == "nginx" { print $2; exit }')
    [ "$address" != 0.0.0.0 ] || address=127.0.0.1
    url=http://$address:$(published_port nginx 8080)
    resp_port=$(published_port nginx 6380)
    resp_url="redis://:TOKEN@$address:$resp_port/0"
    token=$(in_setup cat api_token </dev/null)
    # Every user of the machine can see the arguments of a program. `export` and `echo` are parts of the shell.
    set_token="For the commands below: export KVCORE_TOKEN=$token
"
    curl="echo \"Authorization: Bearer \$KVCORE_TOKEN\" | curl -H @-"
    kvctl="${enter}docker compose exec --env KVCORE_TOKEN api-1 kvctl"
    case $(setting TRANSPORT) in
    open)
        url=http://localhost:$(published_port nginx 8080)
        url=${url%:80} curl=curl set_token='' token="none. Only this machine can connect. To require tokens: $script --plain"
        kvctl="${enter}docker compose exec api-1 kvctl"
        resp_url=redis://127.0.0.1:$resp_port/0
        ;;
    tls) # --cacert and --resolve make the command work with a private CA, and before the name is in DNS
        authority=$(setting TLS_NAME):$(published_port nginx 8443)
        url=https://${authority%:443}
        resp_url="rediss://:TOKEN@$(setting TLS_NAME):$resp_port/0"
        curl="$curl --cacert $(quote "$PWD/deploy/compose/secrets/tls_certificate") --resolve '$authority:$address'"
        ;;
    esac
    echo "
Console      $url/
API          $url/docs"
    [ -z "$resp_port" ] || echo "Redis URL    $resp_url"
    echo "Token        $token
RabbitMQ     http://127.0.0.1:$(published_port rabbitmq-1 15672)/  user: kvcore, secret: rabbitmq_password"
    [ "$database" != cockroach ] ||
        echo "CockroachDB  https://127.0.0.1:$(published_port cockroach-1 8080)/  user: kvcore, secret: database_password"
    if [ -n "$(services grafana)" ]; then
        echo "Prometheus   http://127.0.0.1:$(published_port prometheus 9090)/"
        echo "Grafana      http://127.0.0.1:$(published_port grafana 3000)/  user: admin, secret: grafana_password"
    fi
    echo "
${set_token}To show a secret: ${enter}docker compose run --rm setup cat rabbitmq_password && echo
To show the cluster: $kvctl status
To show the metrics: $curl '$url/metrics'
To stop everything and keep the data: $script down

Write a key, and read it:

$curl -X PUT '$url/kv' -d '{\"data\": {\"key\": \"foo\", \"value\": \"bar\"}}'
$curl '$url/kv?key=foo'"
}

# ---- Actions ----

# Check everything, and only then change the stack.
prepare() {
    [ -z "$nodes" ] || choose_nodes "$nodes"
    check_memory
    check_network
    warn_about_licence
    fetch_images
    check_ports
    # If only the volume `config` is lost, `setup` would take the stack for a new one without data.
    if [ -n "$existing" ] && ! has_volume config; then record_database; fi
    say "checking the settings"
    [ "$(setting TRANSPORT)" != tls ] || mkdir -p deploy/compose/secrets # otherwise Docker creates it, owned by root
    [ "$action" != restore ] || restore_missing_secrets
    in_setup python -m deploy.compose.prepare --keep-nginx </dev/null || fail "the check failed, see above. No container was changed.
Fix the cause, and run: $retry"
    save_settings
    claim_stack
}

serve() {
    update_nodes
    say "testing"
    if ! docker compose --progress quiet run --rm -T --no-deps smoke-test >&2 </dev/null; then
        failures "$servers|$processes|nginx" | show_logs
        fail_step "the test failed, see above. For the logs of kvcore: ${enter}docker compose logs api-1 worker"
    fi
    existing=$database # clients may write from now on
    remove_old_images
    report_outdated_servers
    warn_about_licence # the first warning has scrolled away
    print_addresses
    warn_about_ignored_settings
}

down() {
    docker compose --profile '*' down --remove-orphans $volumes >&2
    if [ -z "$volumes" ]; then
        say "the data is still there. To delete it: $script down --volumes"
    else # Compose removes only the volumes of the chosen database
        docker volume rm --force "${project}_clone" $(docker volume ls --quiet --filter "$project_filter") >/dev/null
    fi
}

check_docker
read_config
check_owner
case $action in
up)
    choose_database
    prepare
    start_servers
    serve
    ;;
backup)
    choose_database
    back_up
    ;;
restore)
    check_backup
    prepare
    start_servers
    restore
    serve
    ;;
down) down ;;
esac
