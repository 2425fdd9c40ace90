#!/bin/sh
# Runs the tests.
#   ./test.sh                 the short run, before each commit
#   ./test.sh all             the long run: all interpreters, all faults, all slow tests
#   ./test.sh -e unit         one part, or one environment of tox.ini
#   ./test.sh -e unit -- -x   arguments after -- go to pytest
set -eu

here=$(CDPATH='' cd -- "$(dirname -- "$0")" && pwd -P)
cd "$here"
. scripts/environment.sh

# tox does not find pyenv's interpreters through its shims.
if command -v pyenv >/dev/null; then
    for bin in "$(pyenv root)"/versions/3.1[1-9]*/bin; do
        [ -d "$bin" ] && PATH=$PATH:$bin
    done
fi

needed="redis-server:redis-server rabbitmq-server:rabbitmq-server postgres:postgresql nginx:nginx-light chromium:chromium curl:curl openssl:openssl"
case "$*" in
"") ;;
"-e lint"* | "-e types"*) needed= ;;
*) needed="$needed promtool:prometheus npm:npm javac:default-jdk-headless systemd-analyze:systemd shellcheck:shellcheck wrk:wrk pgbouncer:pgbouncer" ;;
esac
prepare_environment "$needed"

case "${1:-} ${2:-}" in
" ") exec python scripts/test.py ;;
"all ") exec tox run </dev/null ;;
"-e lint" | "-e types" | "-e unit" | "-e api" | "-e servers" | "-e browser" | "-e deployment" | "-e install")
    shift
    exec python scripts/test.py --slow "$@"
    ;;
*) exec tox run "$@" </dev/null ;;
esac
