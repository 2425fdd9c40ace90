# shellcheck shell=sh disable=SC2046,SC2086,SC2154 # production.sh reads this file, and shares its variables
# Starts the containers that are missing, and replaces outdated ones one at a time. A first start takes the same steps.
# `docker compose up` alone would replace them all at once.

servers='(redis|sentinel|rabbitmq|cockroach)-[0-9]|postgresql|prometheus|grafana'
processes='api-[0-9]|worker'

fetch_images() {
    for name in $(docker compose config --images | sort -u | grep -vxF "$image"); do
        docker image inspect "$name" >/dev/null 2>&1 || docker pull "$name" >&2 || fail_step "could not download $name, see above"
    done
    say "building the image"
    # An attestation has a time, so each build would make a new image.
    BUILDX_NO_DEFAULT_ATTESTATIONS=1 docker compose build migrate >&2 || fail_step "could not build the image, see above"
}

remove_old_images() {
    docker image prune --force --filter "$project_filter" >/dev/null || true # another prune may be running
}

# Print the containers of these services whose definition or image has changed.
outdated() {
    hashes=$(docker compose config --hash '*') || exit 1
    statuses "$1" | while read -r service name _; do
        set -- $(docker inspect --format '{{index .Config.Labels "com.docker.compose.config-hash"}} {{.Image}} {{.Config.Image}}' "$name")
        printf '%s\n' "$hashes" | grep -qx "$service $1" && [ "$2" = "$(docker image inspect --format '{{.Id}}' "$3")" ] || echo "$name"
    done
}

# Print the servers that are outdated, or whose files have changed since they started. `find` runs in the container of
# NGINX, because that container mounts the volume with these files.
outdated_servers() {
    {
        outdated "$servers|nginx"
        statuses "$servers" | while read -r service name _; do
            kind=$(echo "${service%-[0-9]}" | sed 's/sentinel/redis/')
            started=$(docker inspect --format '{{.State.StartedAt}}' "$name")
            [ -z "$(docker exec $(containers nginx) find /config -type f -path "*$kind*" -newermt "$started")" ] || echo "$name"
        done
    } | sort -u
}

report_outdated_servers() {
    names=$(outdated_servers | paste -s -d ' ' -)
    [ -z "$names" ] || say "these servers still run with their old settings: $names.
To restart them one at a time: $script --servers"
}

# A first start may fail after the job `record-database`, for example in its test. Shut clients out again, and leave
# the choice of the database open. The token has not been printed yet, but with --open a client on this machine may have
# written during the test. Such keys stay in the volume of this database.
undo_first_start() {
    statuses record-database | grep -q ' Exited (0) ' || return 0
    remove $(containers 'nginx|record-database')
    in_setup truncate --size=0 /config/database </dev/null
}

# Say what has failed and which command to run next, and exit.
fail_step() {
    [ -n "$existing" ] || undo_first_start
    say "$1
Fix the cause, and run: $retry"
    if [ "$action:$database" = up:cockroach ] && [ -z "$existing" ]; then
        echo "The stack has no data yet. To use PostgreSQL instead of CockroachDB: $use_postgres" >&2
    fi
    [ -z "$(containers '.*')" ] || echo "To stop the other containers: $script down" >&2
    exit 1
}

# Read lines of `statuses`, and show the logs of these containers.
show_logs() {
    while read -r _ name status; do
        say "$name: $status. Last lines of \`docker logs $name\`:"
        docker logs --tail 20 "$name" 2>&1 | sed 's/^/    /' >&2
    done
}

# Print the lines of `statuses` for the containers that have failed. A container that is still starting has not.
failures() {
    statuses "$1" | grep -e unhealthy -e ' Exited (' -e ' Restarting '
}

wait_until_healthy() {
    deadline=$(($(date +%s) + 600))
    while waiting=$(statuses "$1" | grep -v '(healthy)'); do
        if failed=$(failures "$1"); then
            echo "$failed" | show_logs
            fail_step "a container failed, see above"
        elif [ "$(date +%s)" -ge "$deadline" ]; then
            echo "$waiting" | show_logs
            fail_step "a container is not ready after 10 minutes, see above"
        fi
        sleep 1 # between two checks
    done
}

# Start the missing containers of the services that match a pattern, and nothing that they depend on. `up --no-deps` would do
# that too, but Compose 2.26 then gives them another hash, and the next `docker compose up` would replace them.
start() {
    names=$(configured "$1")
    set -- $(services "$1")
    case " $* " in *' worker '*) set -- --scale "worker=$workers" "$@" ;; esac
    { quietly docker compose create --no-build --no-recreate "$@" && quietly docker start $(containers "$names"); } ||
        fail_step "could not start a container, see above"
}

remove() {
    [ $# = 0 ] || quietly docker stop "$@"
    [ $# = 0 ] || quietly docker rm --volumes "$@"
}

# Remove the containers that are both outdated and unhealthy. They serve nobody, so they need not be replaced one at a time.
remove_broken() {
    broken=$(statuses "$1" | grep -v '(healthy)' | cut -d ' ' -f 2)
    [ -z "$broken" ] || remove $(outdated "$1" | grep -xF "$broken")
}

# Replace containers. Each new one must be healthy before the next old one stops.
replace() {
    for container; do
        say "replacing $container"
        its_service=$(docker inspect --format '{{index .Config.Labels "com.docker.compose.service"}}' "$container")
        remove "$container"
        start "$its_service"
        wait_until_healthy "$its_service"
    done
}

run_job() {
    remove $(containers "$1")
    start "$1"
    [ "$(docker wait $(containers "$1"))" != 0 ] || return 0

    failures 'cockroach-[0-9]|postgresql' | show_logs # a job fails if its database has crashed
    statuses "$1" | show_logs
    fail_step "the job $1 failed, see above"
}

# Record that this database has data, without waiting for healthy nodes.
record_database() {
    existing=$database
    quietly docker compose run --rm -T --no-deps record-database || fail_step "could not record the database, see above"
}

# Tell the cache and the queues that this database replaces the one that they have served. Show the tokens that it accepts.
accept_database() {
    docker compose --progress quiet run --rm -T --no-deps worker store accept --yes >&2 </dev/null ||
        fail_step "could not switch to this database, see above"
}

start_servers() {
    [ -n "$(containers "$servers")" ] || say "starting the servers, which takes a minute or two"
    case $database in # a failed or refused start may have left the other database running
    postgres) remove $(containers 'cockroach-[a-z0-9]+') ;;
    cockroach) remove $(containers postgresql) ;;
    esac
    remove_broken "$servers"
    [ "$database" != cockroach ] || run_job cockroach-certificates
    start "$servers"
    [ "$database" != cockroach ] || run_job cockroach-init
    wait_until_healthy "$(configured "$servers")"
}

# Use the number of workers in the settings. If there is none, keep the current number, which `docker compose up --scale` may have set.
count_workers() {
    workers=$(setting CHOSEN_WORKERS)
    : "${workers:=$(containers worker | grep -c . | sed 's/^0$/2/')}"
}

has_other_ports() {
    # shellcheck disable=SC2016 # a template of Docker
    template='{{range $port, $all := .HostConfig.PortBindings}}{{range $all}}{{.HostIp}} {{$port}} {{.HostPort}}{{println}}{{end}}{{end}}'
    [ "$(docker inspect --format "$template" "$1" | sed 's|/tcp||;/^$/d' | sort)" != "$(ports | sed -n 's/^nginx //p' | tr -d '[]' | sort)" ]
}

update_nodes() {
    count_workers
    nginx=$(containers nginx)
    # Stop the old NGINX first, because it may listen on a public address and the new nodes will ask for no tokens.
    if [ "$(setting TRANSPORT)" = open ] && [ -n "$nginx" ] && has_other_ports "$nginx"; then
        remove "$nginx"
        nginx=
    fi
    say "migrating the database, and starting nodes and workers"
    run_job migrate
    # If a first start has failed on the other database, its nodes may have claimed the cache and the queues.
    if [ -z "$existing" ] && has_volume postgresql && has_volume cockroach-1; then
        remove $(containers "$processes")
        accept_database
    fi
    wanted=$(configured "$processes")
    remove_broken "$wanted"
    start "$wanted"
    wait_until_healthy "$wanted"
    for pattern in worker "$(configured 'api-[0-9]')"; do
        old=$(outdated "$pattern") # as an argument of `replace`, a failure would pass as "nothing is outdated"
        replace $old
    done

    run_job setup # only now does NGINX learn of new nodes
    run_job record-database
    [ -z "$nginx" ] || ! has_other_ports "$nginx" || remove "$nginx"
    remove_broken nginx
    start nginx
    wait_until_healthy nginx
    quietly docker exec $(containers nginx) sh /config/scripts/nginx.sh reload || fail_step "NGINX refuses its new configuration, see above"
    remove $(statuses '.*' | grep -vE "^($(configured '.*')) " | cut -d ' ' -f 2)

    [ -z "$restart_servers" ] || replace $(outdated_servers)
}
