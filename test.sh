#!/bin/sh
# Runs the tests.
#   ./test.sh                 the short run, before each commit
#   ./test.sh all             the long run: all interpreters, all faults, all slow tests
#   ./test.sh all api lowest  only these environments of the long run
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
"-e lint"* | "-e types"* | "-e audit"*) needed= ;;
"-e speed"*) needed="$needed valgrind:valgrind cc:gcc" ;;
*) needed="$needed promtool:prometheus npm:npm javac:default-jdk-headless systemd-analyze:systemd shellcheck:shellcheck pgbouncer:pgbouncer"
    needed="$needed ccache:ccache cc:gcc mvn:maven"
    needed="$needed /usr/share/maven-repo/org/apache/maven/plugins/maven-deploy-plugin:libmaven-deploy-plugin-java" ;;
esac
[ "${1:-}" != all ] || needed="$needed valgrind:valgrind"
prepare_environment "$needed"

case "$*" in
all | *py314* | *matrix*) install_python 3.14 ;;
esac

# The parts install nothing, and use the tools of .venv-test.
export TOX_OVERRIDE=testenv.deps=
export TOX_PARALLEL_NO_SPINNER=1
cores=$(getconf _NPROCESSORS_ONLN)
parallel=$((cores > 2 ? cores : 2))
exec </dev/null

case "${1:-} ${2:-}" in
" ") exec tox run-parallel --parallel $((parallel + 1)) ;; # one more for the parts with a low priority
"all "*)
    shift
    exec python scripts/long_run.py "$@"
    ;;
"-e all") exec tox run-parallel --parallel "$parallel" -- --slow ;;
"-e unit" | "-e api" | "-e servers" | "-e browser" | "-e deployment" | "-e install")
    exec env TEST_OPTIONS=--slow tox run "$@"
    ;;
*) exec tox run "$@" ;;
esac
