# shellcheck shell=sh disable=SC2034,SC2046,SC2154 # production.sh reads this file, and shares its variables
# A backup is a private folder with tokens.tar, and with postgres.dump or the folder cockroach.

# CockroachDB's nodelocal://1 in the container cockroach-1.
extern=/cockroach/cockroach-data/extern

in_postgres() {
    docker compose exec -T --env PGUSER=kvcore --env PGOPTIONS=--client-min-messages=warning postgresql "$@"
}

# Run psql as the superuser. Ask for its name, because an existing volume can have kvcore instead of postgres.
as_superuser() {
    superuser=$(in_postgres psql -At postgres -c "SELECT datdba::regrole FROM pg_database WHERE datname = 'postgres'" </dev/null) &&
        in_postgres psql --quiet --set ON_ERROR_STOP=1 --username="$superuser" postgres "$@" </dev/null
}

in_cockroach() {
    quietly docker compose run --rm -T --no-deps cockroach-init "$@"
}

clear_extern() {
    docker compose exec -T cockroach-1 sh -c "mkdir -p $extern && rm -rf $extern/backup" </dev/null
}

back_up() {
    [ ! -e "$folder" ] || fail "$folder exists. Name a new folder"
    statuses 'postgresql|cockroach-1' | grep -q '(healthy)' || fail "the database is not running. Start it with: $script"
    umask 077
    # Write to a temporary folder, so that an incomplete backup never has the final name.
    mkdir -p -- "$(dirname -- "$folder")"
    partial=$(mktemp -d "$folder.partial-XXXXXX") || fail "cannot create $folder"
    trap 'rm -rf -- "$partial"' EXIT
    trap 'exit 1' HUP INT TERM
    echo '*' >"$partial/.gitignore"
    say "saving the database"
    case $database in
    postgres) in_postgres pg_dump --format=custom kvcore >"$partial/postgres.dump" </dev/null ;;
    cockroach)
        clear_extern && in_cockroach back_up backup &&
            quietly docker compose cp "cockroach-1:$extern/backup" "$partial/cockroach" && clear_extern
        ;;
    esac || fail "could not save the database, see above"
    # Leave out the passwords of the servers, because each stack has its own. Save the rest of the folder kvcore, because it may
    # contain the user's encryption keys and other secrets of plugins.
    own_files='redis_password rabbitmq_password database_password'
    [ "$database" != cockroach ] || own_files="$own_files ca.crt"
    # Without --anchored, tar would also leave out files with these names in a plugin's folder.
    # shellcheck disable=SC2086 # a list of words
    in_setup tar --create --directory=/secrets --anchored $(printf -- '--exclude=kvcore/%s ' $own_files) \
        admin/api_token prometheus kvcore >"$partial/tokens.tar" </dev/null || fail "could not save the tokens, see above"
    mv -- "$partial" "$folder"
    say "the backup is in $folder. It contains a token with all rights, so keep it private"
}

check_backup() {
    saved=
    [ ! -f "$folder/postgres.dump" ] || saved=postgres
    [ ! -d "$folder/cockroach" ] || saved=cockroach
    { [ -n "$saved" ] && tar -tf "$folder/tokens.tar" >/dev/null; } || fail "$folder is not a backup of ./start.sh production backup"
    find_data
    [ "${existing:-$saved}" = "$saved" ] ||
        fail "the backup is from $saved, and this stack uses the other database. To delete its data: $script down --volumes"
    export KVCORE_DATABASE="$saved"
    read_config
    choose_database
    [ -z "$confirmed" ] && [ -n "$existing" ] || return 0
    [ -t 0 ] || fail "a restore replaces all keys of the stack \"$project\". To confirm that, add --yes"
    printf 'Replace all keys of the stack "%s" with those of the backup? [y/N] ' "$project" >&2
    read -r reply
    case $reply in y | yes) ;; *) fail "nothing was changed" ;; esac
}

# The settings may name a secret of a plugin, and cannot be checked without that file. A new stack has it only in the backup.
restore_missing_secrets() {
    in_setup tar --extract --skip-old-files --directory=/secrets --no-same-owner --anchored --exclude=kvcore/tokens.toml \
        kvcore <"$folder/tokens.tar" || fail "could not read the secrets in the backup, see above. No container was changed"
}

# A token file that shares a token with the backup comes from the same stack, and lacks what was revoked since. So it stays.
restore_secrets() {
    if tar -xOf "$folder/tokens.tar" kvcore/tokens.toml | grep -oE '[0-9a-f]{64}' | in_setup grep -qFf - /secrets/kvcore/tokens.toml; then
        in_setup tar --extract --directory=/secrets --no-same-owner --anchored --exclude=kvcore/tokens.toml kvcore <"$folder/tokens.tar"
    else
        in_setup tar --extract --directory=/secrets --no-same-owner <"$folder/tokens.tar"
        say "these tokens of the backup's token file are now valid. Revoke those again that you have revoked since:"
        in_setup kvctl token list --file /secrets/kvcore/tokens.toml >&2 </dev/null
    fi
}

# `kvctl store accept` takes the stored tokens from the database `replaced`. If that exists already, an earlier restore has failed
# halfway, and `kvcore` is only a backup with outdated tokens. `kvcore` may also be missing.
switch_to_backup() {
    case $database in
    postgres)
        if as_superuser -At -c 'SELECT datname FROM pg_database' | grep -qx replaced; then
            as_superuser -c 'DROP DATABASE IF EXISTS kvcore WITH (FORCE)' || return
        fi
        as_superuser --output=/dev/null -c "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = 'kvcore'" \
            -c "DO 'BEGIN ALTER DATABASE kvcore RENAME TO replaced; EXCEPTION WHEN invalid_catalog_name THEN END';
                ALTER DATABASE kvcore_restored RENAME TO kvcore"
        ;;
    cockroach) in_cockroach use_backup ;;
    esac
}

# The backup is loaded next to the database. So the service keeps running meanwhile, and a broken backup changes nothing.
restore() {
    say "loading the backup"
    case $database in
    postgres)
        as_superuser -c 'DROP DATABASE IF EXISTS kvcore_restored' -c 'CREATE DATABASE kvcore_restored OWNER kvcore' &&
            in_postgres pg_restore --single-transaction --dbname=kvcore_restored <"$folder/postgres.dump"
        ;;
    cockroach)
        # `docker compose cp` would keep the owner, and the server could not read the files.
        clear_extern && COPYFILE_DISABLE=1 tar -cf - -C "$folder/cockroach" . |
            docker compose exec -T cockroach-1 sh -c "mkdir $extern/backup && tar -x --no-same-owner -C $extern/backup" &&
            in_cockroach load_backup backup && clear_extern
        ;;
    esac || fail "could not load the backup, see above. The keys and tokens are unchanged"

    say "stopping nodes and workers, and switching to the backup"
    running=$(containers "$processes")
    # shellcheck disable=SC2086 # a list of words
    [ -z "$running" ] || quietly docker stop $running
    switch_to_backup || fail "could not switch to the backup, see above. Fix the cause, and run the command again"
    record_database
    restore_secrets
    run_job migrate
    accept_database
    case $database in
    postgres) as_superuser -c 'DROP DATABASE IF EXISTS replaced WITH (FORCE)' ;;
    cockroach) in_cockroach drop_replaced ;;
    esac || say "could not remove the old database, whose name is now replaced. Drop it, or the next restore takes its tokens"
}
