#!/bin/sh
# Usage: nginx.sh server|reload|reload_and_check
set -eu

checksum() {
    cat /etc/kvcore/* | cksum
}

server() {
    checksum >/tmp/loaded
    exec nginx -c /etc/kvcore/nginx.conf -g 'daemon off;'
}

# Load what the job `setup` has changed, such as a certificate or the list of nodes. Fails if NGINX refuses it.
reload() {
    current=$(checksum)
    [ "$current" != "$(cat /tmp/loaded)" ] || return 0
    nginx -c /etc/kvcore/nginx.conf -s reload
    echo "$current" >/tmp/loaded
}

# The health check also reloads, because `docker compose up` does not.
reload_and_check() {
    reload
    url=http://127.0.0.1:8080
    [ ! -e /etc/kvcore/tls.pem ] || url=https://127.0.0.1:8443
    curl --silent --fail --noproxy '*' --insecure --output /dev/null "$url/health/ready"
}

"$1"
