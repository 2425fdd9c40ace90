#!/bin/sh
# Usage: redis.sh server|sentinel|check_server|check_sentinel
set -eu
umask 077
password=$(cat /run/secrets/redis_password)
export REDISCLI_AUTH="$password"

resolve_host() {
    getent ahostsv4 "$1" | sed 's/ .*//;q'
}

find_master() {
    for host in sentinel-1 sentinel-2 sentinel-3; do
        timeout 2 redis-cli -h "$host" -p 26379 sentinel get-master-addr-by-name kvcore | grep -E '^([0-9]+\.){3}[0-9]+$' && return
    done
}

# A server asks the Sentinels for its role at each start, because there may have been a failover while it was down.
server() {
    until master=$(find_master); do
        sleep 1
    done
    cat >/tmp/redis.conf <<END
requirepass $password
masterauth $password
maxmemory $CACHE_MAX_MEMORY
maxmemory-policy volatile-ttl
min-replicas-to-write 1
min-replicas-max-lag 10
repl-backlog-size 8mb
save ""
dir /tmp
# A copy of the master would not fit into /tmp.
repl-diskless-load swapdb
repl-diskless-sync-delay 0
END
    [ "$master" = "$(resolve_host "$(uname -n)")" ] || echo "replicaof $master 6379" >>/tmp/redis.conf
    exec redis-server /tmp/redis.conf
}

# Sentinel adds its id, its votes and the current master to its file, so the file is kept until these settings change.
sentinel() {
    settings="requirepass $password
sentinel monitor kvcore $(resolve_host redis-1) 6379 2
sentinel auth-pass kvcore $password
sentinel down-after-milliseconds kvcore 1500
sentinel failover-timeout kvcore 10000"
    file=/data/sentinel-$(echo "$settings" | cksum | tr ' ' -).conf
    if [ ! -s "$file" ]; then
        rm -f /data/sentinel-*.conf
        echo "$settings" >"$file"
    fi
    exec redis-server "$file" --sentinel
}

check_server() {
    redis-cli info replication | grep -q -e state=online -e master_link_status:up
}

# A failover needs a quorum, and replicas that the Sentinel knows.
check_sentinel() {
    redis-cli -p 26379 sentinel ckquorum kvcore | grep -q ^OK
    redis-cli -p 26379 info sentinel | grep -q slaves=2
}

"$1"
