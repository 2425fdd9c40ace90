# shellcheck shell=sh disable=SC2034,SC2046,SC2086 # production.sh reads this file, and shares its variables
# Reads the settings and the state of the stack.

say() {
    printf 'start.sh: %s\n' "$*" >&2
}

fail() {
    say "$*"
    exit 1
}

# Print a text as one word of a shell command.
quote() {
    printf "'%s'" "$(printf %s "$1" | sed "s/'/'\\\\''/g")"
}

# Run a command, and show its output only if it fails.
quietly() {
    output=$("$@" 2>&1 </dev/null) && return
    printf '%s\n' "$output" >&2
    return 1
}

# Compose parses .env and the environment, so this script and `docker compose` always agree.
read_config() {
    config=$(docker compose config) || fail "Compose does not accept the settings, see above. Check .env"
    project=$(printf '%s\n' "$config" | sed -n 's/^name: //p' | tr -d '"')
    project_filter=label=com.docker.compose.project=$project
    image=kvcore-stack:$project
}

# Print a variable of the service `setup`.
setting() {
    printf '%s\n' "$config" | sed -n "/^  setup:/,/^    image:/s/^      $1: //p" | tr -d "\"'"
}

# Print the services whose names match a pattern of `grep -E`.
services() {
    printf '%s\n' "$config" | sed -n '/^services:/,/^[a-z]/s/^  \([a-z0-9-]*\):$/\1/p' | grep -xE "$1" || true
}

# Narrow a pattern to the services in the current settings. With 4 nodes, api-[0-9] becomes api-1|api-2|api-3|api-4.
configured() {
    services "$1" | paste -s -d '|' -
}

# Print a line for each published port: the service, the address, the port in the container and the port on this machine.
ports() {
    printf '%s\n' "$config" | tr -d "\"'" | awk '
        /^  [a-z0-9-]+:$/ { service = substr($1, 1, length($1) - 1) }
        $1 == "host_ip:" { address = $2 ~ /:/ ? "[" $2 "]" : $2 }
        $1 == "target:" { target = $2 }
        $1 == "published:" { print service, address, target, $2 }'
}

# Usage: published_port SERVICE PORT_IN_CONTAINER
published_port() {
    ports | awk -v service="$1" -v target="$2" '$1 == service && $3 == target { print $4 }'
}

# Print a line for each container of the services that match a pattern: its service, name and status.
statuses() {
    docker ps --all --filter "$project_filter" --filter label=com.docker.compose.oneoff=False \
        --format '{{.Label "com.docker.compose.service"}} {{.Names}} {{.Status}}' | grep -E "^($1) " | sort || true
}

# Print the names of the containers of the services that match a pattern.
containers() {
    statuses "$1" | cut -d ' ' -f 2
}

has_volume() {
    docker volume inspect "${project}_$1" >/dev/null 2>&1
}

# Run a command in a new container that has all secrets.
in_setup() {
    docker compose --progress quiet run --rm -T --no-deps setup "$@"
}
