#!/bin/sh
# Usage: postgresql.sh postgres [OPTION...]. Creates the database at the first start, and starts the server.
#
# The image can create a database too, but would make its user a superuser, who can run programs in this container.
# Here the user kvcore only owns its database. The superuser postgres has no password, so it cannot log in over the network.
set -eu
umask 077
volume=/var/lib/postgresql

refuse_other_versions() {
    for file in "$volume"/*/docker/PG_VERSION; do
        [ -s "$file" ] || continue
        echo "This volume has the data of PostgreSQL $(cat "$file"). See \"Update\" in docs/deploy/compose.md." >&2
        exit 1
    done
}

# Work in another folder, so that an interrupted first start does not leave a database without the user.
create_database() {
    partial=$volume/partial
    password=$(cat /run/secrets/database_password)
    rm -rf "$partial"
    initdb --pgdata="$partial" --username=postgres --encoding=UTF8 --data-checksums \
        --auth-local=trust --auth-host=scram-sha-256 --no-instructions
    echo 'host all all all scram-sha-256' >>"$partial/pg_hba.conf"

    # Keep the password out of the arguments, and out of the log if its statement fails.
    postgres --single -D "$partial" -c exit_on_error=on -c log_min_error_statement=panic postgres >/dev/null <<END
CREATE USER kvcore PASSWORD '$password'
CREATE DATABASE kvcore OWNER kvcore
END

    mkdir -p "$(dirname "$PGDATA")"
    sync "$partial/pg_hba.conf"
    mv --no-target-directory "$partial" "$PGDATA"
    sync "$(dirname "$PGDATA")" "$volume"
}

if [ ! -s "$PGDATA/PG_VERSION" ]; then
    refuse_other_versions
    create_database
fi
exec docker-entrypoint.sh "$@"
