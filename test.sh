#!/bin/sh
# Installs what the tests need, and runs tox.
#   ./test.sh                    the short run, before each commit
#   ./test.sh all                the long run, before a release
#   ./test.sh -e unit            one environment of tox.ini; all arguments go to tox
#   ./test.sh -e unit -- --slow  the same with its slow tests; arguments after -- go to pytest
set -eu

here=$(CDPATH='' cd -- "$(dirname -- "$0")" && pwd -P)
cd "$here"
. scripts/environment.sh

# Most tests wait for servers part of the time, so one more environment than cores keeps the machine busy.
parallel=$(($(getconf _NPROCESSORS_ONLN) + 1))
# The longest environments come first. `load` runs alone at the end: see tox.ini.
long_run=api,plugins,cluster,consistency,browser,unit,project,deploy,types,lint,examples,load
case "$*" in
"") set -- run-parallel --parallel "$parallel" ;;
all) set -- run-parallel --parallel "$parallel" -e "$long_run" -- --slow -m "not nightly" ;;
*) set -- run "$@" ;;
esac

needed="redis-server:redis-server rabbitmq-server:rabbitmq-server postgres:postgresql nginx:nginx-light chromium:chromium"
needed="$needed curl:curl wget:wget shasum:perl openssl:openssl"
case "$*" in
"run -e lint" | "run -e types" | "run -e audit") needed= ;;
"run -e speed") needed="$needed valgrind:valgrind cc:gcc" ;;
*--slow* | *newest-servers*)
    needed="$needed promtool:prometheus npm:npm javac:default-jdk-headless systemd-analyze:systemd shellcheck:shellcheck"
    needed="$needed pgbouncer:pgbouncer wrk:wrk ccache:ccache cc:gcc mvn:maven"
    needed="$needed /usr/share/maven-repo/org/apache/maven/plugins/maven-deploy-plugin:libmaven-deploy-plugin-java"
    ;;
esac
prepare_environment "$needed"

# Debian has no packages of these programs. Without micromamba, their tests use what is on PATH.
tools=$here/.test/tools
case "$*" in
*--slow* | *py314* | *matrix*)
    if [ ! -d "$tools/bin" ] && command -v micromamba >/dev/null; then
        echo "test.sh: installing OpenTofu, Kubernetes, actionlint and Python 3.14 in .test/tools" >&2
        micromamba create --yes --quiet --prefix "$tools" --channel conda-forge python=3.14 actionlint \
            opentofu terraform-provider-aws=6 terraform-provider-random=3 kubernetes-server=1.34 kubernetes-client=1.34 etcd
    fi
    ;;
esac
PATH=$PATH:$tools/bin

# tox does not find pyenv's interpreters through its shims.
if command -v pyenv >/dev/null; then
    for bin in "$(pyenv root)"/versions/3.1[1-9]*/bin; do
        [ -d "$bin" ] && PATH=$PATH:$bin
    done
fi

# The environments share the packages of .venv-test. Where CI is set, a missing Python is a failure.
export TOX_OVERRIDE="testenv.deps=${CI:+;tox.skip_missing_interpreters=false}"
export TOX_PARALLEL_NO_SPINNER=1
exec tox "$@" </dev/null
