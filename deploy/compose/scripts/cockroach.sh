#!/bin/sh
# Usage: cockroach.sh certificates|node|init|back_up NAME|load_backup NAME|use_backup|drop_replaced.
# The first three are safe to repeat.
set -eu
umask 077

# CockroachDB accepts passwords only over TLS. The keys of the CA and of the user root stay in a volume that the nodes do not mount.
certificates() {
    [ -e /certs/ca.crt ] || cockroach cert create-ca --certs-dir=/certs --ca-key=/certs/ca.key --allow-ca-key-reuse
    [ -e /certs/client.root.key ] || cockroach cert create-client root --certs-dir=/certs --ca-key=/certs/ca.key --overwrite
    for folder in /nodes /kvcore; do
        [ -s "$folder/ca.crt" ] || install -m 0644 /certs/ca.crt "$folder/ca.crt"
    done
    [ -e /nodes/node.key ] || cockroach cert create-node cockroach-1 cockroach-2 cockroach-3 localhost 127.0.0.1 \
        --certs-dir=/nodes --ca-key=/certs/ca.key --overwrite
}

node() {
    until [ -s /certs/node.crt ] && [ -s /certs/node.key ]; do
        sleep 1 # the job cockroach-certificates still runs
    done
    # Two memtables of 64 MiB count against the cache. If you change a size, recalculate check_memory in production/checks.sh.
    exec cockroach start --certs-dir=/certs --store=/cockroach/cockroach-data --advertise-addr="$(uname -n)" \
        --join=cockroach-1,cockroach-2,cockroach-3 --cache=256MiB --max-sql-memory=256MiB --log='sinks: {stderr: {filter: WARNING}}'
}

init() {
    tries=0
    until output=$(cockroach init 2>&1); do
        case $output in *'already been initialized'*) break ;; esac
        echo "$output" >&2
        tries=$((tries + 1))
        [ "$tries" -lt 60 ]
        sleep 2 # the node does not listen yet
    done
    # Standard input hides the secrets from other processes. The system privileges are for the DB Console.
    cockroach sql <<END
CREATE USER IF NOT EXISTS kvcore;
ALTER USER kvcore WITH PASSWORD '$(cat /run/secrets/database_password)';
CREATE DATABASE IF NOT EXISTS kvcore;
ALTER DATABASE kvcore CONFIGURE ZONE USING gc.ttlseconds = 600;
GRANT ALL ON DATABASE kvcore TO kvcore;
GRANT SYSTEM VIEWACTIVITY, VIEWCLUSTERMETADATA, VIEWCLUSTERSETTING TO kvcore;
END
    if [ -n "$LICENSE_KEY" ]; then
        echo "SET CLUSTER SETTING enterprise.license = '$LICENSE_KEY';" | cockroach sql
    else
        echo "COCKROACH_LICENSE is not set. After 7 days without a key, CockroachDB runs only 5 transactions at once." >&2
    fi
}

back_up() {
    cockroach sql --execute "BACKUP DATABASE kvcore INTO 'nodelocal://1/$1'"
}

# RESTORE drops all grants: https://www.cockroachlabs.com/docs/stable/restore#users-and-privileges
load_backup() {
    cockroach sql --execute 'DROP DATABASE IF EXISTS kvcore_restored CASCADE' \
        --execute "RESTORE DATABASE kvcore FROM LATEST IN 'nodelocal://1/$1' WITH new_db_name = 'kvcore_restored'" \
        --execute 'ALTER DATABASE kvcore_restored CONFIGURE ZONE USING gc.ttlseconds = 600' \
        --execute 'GRANT ALL ON DATABASE kvcore_restored TO kvcore' \
        --execute 'GRANT ALL ON TABLE kvcore_restored.public.* TO kvcore'
}

# See switch_to_backup in production/backup.sh.
use_backup() {
    names=$(cockroach sql --format=csv --execute 'SHOW DATABASES')
    if echo "$names" | grep -q '^replaced,'; then
        cockroach sql --execute 'DROP DATABASE IF EXISTS kvcore CASCADE'
    elif echo "$names" | grep -q '^kvcore,'; then
        cockroach sql --execute 'ALTER DATABASE kvcore RENAME TO replaced'
    fi
    cockroach sql --execute 'ALTER DATABASE kvcore_restored RENAME TO kvcore'
}

drop_replaced() {
    cockroach sql --execute 'DROP DATABASE IF EXISTS replaced CASCADE'
}

"$@"
