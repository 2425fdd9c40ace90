# shellcheck shell=sh disable=SC2034,SC2154 # production.sh reads this file, and shares its variables
# The checks before a start. They change no container. The checks that need kvcore itself are in prepare.py.

no_docker() {
    fail "$1

Without Docker, the same servers can run as processes (docs/deploy/local.md):
    ./start.sh local"
}

uses_podman_compose() {
    if command -v docker >/dev/null; then
        docker compose version 2>&1 | grep -qE 'podman-composer? version' # Podman can install itself as `docker`
    else
        command -v podman-compose >/dev/null
    fi
}

check_docker() {
    ! uses_podman_compose || no_docker "podman-compose cannot read the files of this stack.
Install Docker with Docker Compose 2.24 or later: https://docs.docker.com/engine/install/"
    command -v docker >/dev/null || no_docker "install Docker: https://docs.docker.com/engine/install/"
    docker version >/dev/null 2>&1 || no_docker "Docker is not running, or you may not use it: $(docker version 2>&1 >/dev/null | tail -n 1)"
    version=$(docker compose version --short 2>/dev/null || true)
    # Some builds have no number, and call themselves "dev".
    echo "${version#v}" | awk -F . '{ exit !(/^[^0-9]/ || $1 * 1000 + $2 >= 2024) }' ||
        no_docker "install Docker Compose 2.24 or later${version:+ instead of $version}: https://docs.docker.com/compose/install/linux/"
}

# Two clones in folders of the same name would share one stack. So an empty volume, which survives `down`, has a label
# with the folder that owns the stack.
check_owner() {
    [ -z "$take_over" ] || return 0
    owner=
    ! has_volume admin-secrets || owner=$(docker volume inspect --format '{{.Labels.folder}}' "${project}_clone" 2>/dev/null) || owner=
    [ -n "$owner" ] || owner=$(docker ps --all --filter "$project_filter" --filter label=com.docker.compose.oneoff=False \
        --format '{{.Label "com.docker.compose.project.working_dir"}}' | sed q)
    [ -z "$owner" ] || [ "$(cd -P -- "$owner" 2>/dev/null && pwd)" = "$PWD" ] ||
        fail "the stack \"$project\" was started from $owner.
To use that stack and its data from this folder, copy its .env and add --take-over.
To run a second stack, set another COMPOSE_PROJECT_NAME, another KVCORE_NETWORK and other ports in .env"
}

claim_stack() {
    docker volume rm --force "${project}_clone" >/dev/null
    docker volume create --label "folder=$PWD" "${project}_clone" >/dev/null
}

# Set $existing to the database with the data, even if .env is lost. It is empty if the stack has never served clients.
# If the record of the job `record-database` cannot be read, assume that each database with a volume has data.
find_data() {
    if has_volume config && existing=$(docker run --rm --pull never --volume "${project}_config:/config:ro" --entrypoint sh \
        "$image" -c 'cat /config/database || [ ! -e /config/ready ]' 2>/dev/null); then
        return
    fi
    existing=
    ! has_volume postgresql || existing=postgres
    ! has_volume cockroach-1 || existing=${existing:+$existing }cockroach
}

choose_database() {
    find_data
    database=$(setting CHOSEN_DATABASE)
    : "${database:=${existing:-cockroach}}"
    [ "$database" != 'postgres cockroach' ] ||
        fail "this stack has volumes of both databases. Set KVCORE_DATABASE in .env to the one with your data: postgres or cockroach"
    case ${existing:-$database} in
    *"$database"*) ;;
    *) fail "this stack keeps its data in $existing, and would start empty with $database.
To keep the data, set KVCORE_DATABASE=$existing. To change the database, export the keys with kvctl,
run $script down --volumes, start again, and import them" ;;
    esac
    export KVCORE_DATABASE="$database"
    read_config
}

# A machine with 4 GB reports about 3.7 GiB. With PostgreSQL, the containers use about 1.1 GB.
# CockroachDB adds an estimated 2.6 GB: each of its three nodes has 256 MiB of cache, and a soft limit of 576 MiB for
# the rest, which is 2.25 times --max-sql-memory.
check_memory() {
    [ -z "$(containers '.*')" ] || return 0 # check only a first start, so that an update is never refused
    memory_mb=$(($(docker info --format '{{.MemTotal}}') / 1000000))
    advice="Give Docker more memory"
    case $database in
    cockroach) needed_mb=3700 advice="$advice, or use PostgreSQL, which needs 1500 MB: $use_postgres" ;;
    *) needed_mb=1500 advice="$advice, or run one node on SQLite: ./start.sh" ;;
    esac
    [ "$memory_mb" -ge "$needed_mb" ] || fail "Docker has $memory_mb MB of memory, and the stack needs $needed_mb MB with $database.
$advice"
}

check_network() {
    subnet=$(setting NETWORK).0/24
    if current=$(docker network inspect --format '{{range .IPAM.Config}}{{.Subnet}} {{end}}' "${project}_default" 2>/dev/null); then
        case $current in *"$subnet "*) return ;; esac
        fail "the stack uses the addresses ${current% }. To change KVCORE_NETWORK, first run $script down"
    fi
    docker network rm "${project}_check" >/dev/null 2>&1 || true # an interrupted check may have left it
    quietly docker network create --subnet "$subnet" "${project}_check" ||
        fail "cannot use the addresses $subnet. Set KVCORE_NETWORK in .env, for example to 172.30.78"
    docker network rm "${project}_check" >/dev/null
}

# Only the engine knows which ports it can use, so let it try each port that the stack has not published yet.
check_ports() {
    twice=$(ports | cut -d ' ' -f 4 | sort | uniq -d)
    [ -z "$twice" ] || fail "the port $twice is set twice. Change one of them in .env"
    ours=$(docker ps --filter "$project_filter" --format '{{.Ports}}')
    ports | while read -r service address target port; do
        case $ours in *":$port->"*) continue ;; esac
        case $service:$target in
        nginx:8080) variable=KVCORE_PORT ;;
        nginx:6380) variable=KVCORE_RESP_PORT ;;
        nginx:*) variable=KVCORE_TLS_PORT ;;
        *-1:*) variable=$(echo "${service%-1}" | tr '[:lower:]' '[:upper:]')_CONSOLE_PORT ;;
        *) variable=$(echo "$service" | tr '[:lower:]' '[:upper:]')_PORT ;;
        esac
        quietly docker run --rm --publish "$address:$port:1" --no-healthcheck --entrypoint true "$image" ||
            fail "cannot use the port $port on $address. Stop the program that has it, or set $variable in .env"
    done || exit 1
}

# Print the names of the KVCORE_ variables that have a value in the environment, and of those in .env.
list_variables() {
    awk 'BEGIN { for (name in ENVIRON) if (ENVIRON[name] != "" && toupper(name) ~ /^KVCORE_/) print name }'
    # In another locale, sed would not match the lines that are not valid in its encoding.
    [ ! -f .env ] || LC_ALL=C sed -nE 's/^[[:space:]]*(export[[:space:]]+)?([A-Za-z0-9_]+)[[:space:]]*[=:][[:space:]]*[^[:space:]].*/\2/p' .env |
        grep -i '^KVCORE_' || true
}

# Name the sources from which a single node would take settings. The variables of the stack and of kvctl are no settings.
warn_about_ignored_settings() {
    others=$(sed -n 's/^\(KVCORE_[A-Z_]*\)=.*/\1/p' deploy/compose/.env && printf 'KVCORE_%s\n' URL TOKEN CLIENT_CERT_FILE CLIENT_KEY_FILE)
    sources=$(
        list_variables | grep -vixF "$others" | sort -u
        [ ! -e kvcore.toml ] || echo "$PWD/kvcore.toml"
    )
    [ -n "$sources" ] || return 0

    echo >&2
    say "this stack ignores these sources of settings, because they may name a real database:
$(printf '%s\n' "$sources" | sed 's/^/    /')
To change a setting, put it into $PWD/deploy/compose/kvcore.toml, and run: $script"
}

warn_about_licence() {
    [ "$database" = cockroach ] && [ -z "$(setting HAS_LICENSE)" ] || return 0
    advice="press Ctrl-C, and run: $use_postgres"
    [ -z "$existing" ] || advice="see \"Change the database\" in docs/deploy/compose.md"
    say "COCKROACH_LICENSE is not set. After 7 days without a licence key, CockroachDB runs only 5 transactions at once, and
the others fail. Get a key (https://www.cockroachlabs.com/docs/stable/licensing-faqs).
The free key requires an annual revenue below 10 million US dollars, telemetry to Cockroach Labs, and a renewal every year.
To use PostgreSQL, which needs no key, $advice"
}
