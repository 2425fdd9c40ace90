#!/bin/sh
# Installs what the tests need, and runs tox.
set -eu

here=$(CDPATH='' cd -- "$(dirname -- "$0")" && pwd -P)
cd "$here"
. scripts/environment.sh

# Most tests wait for servers part of the time, so one more environment than cores keeps the machine busy.
parallel=$(($(getconf _NPROCESSORS_ONLN) + 1))
# The longest environments come first. `load` runs alone at the end: see tox.ini.
# Beside a cluster under load, a test can get a tenth of a core, so the long run allows each test more time.
long_run=api,plugins,cluster,consistency,browser,unit,project,deploy,types,lint,examples,load

case "$*" in
-h | --help)
    cat <<'END'
Usage: ./test.sh                           the short run, before each commit
       ./test.sh all                       the long run, before a release
       ./test.sh tests/unit/FILE[::TEST]   these tests, even if they are slow
       ./test.sh -e unit                   one environment of tox.ini; all arguments go to tox
       ./test.sh -e unit -- --slow         the same with its slow tests; arguments after -- go to pytest

It installs libraries into .venv-test and servers into .test. See CONTRIBUTING.md.
END
    exit
    ;;
"" | tests | tests/) set -- run-parallel --parallel "$parallel" ;;
all) set -- run-parallel --parallel "$parallel" -e "$long_run" -- --slow -m "not nightly" --timeout=900 ;;
"-m matrix") set -- run-parallel --parallel "$parallel" -m matrix ;;
tests/* | ./tests/* | examples* | "-- tests/"* | "-- examples"*)
    [ "$1" != -- ] || shift
    path=${1#./}
    path=${path#tests/}
    set -- run -e "${path%%/*}" -- "$@"
    ;;
*) set -- run "$@" ;;
esac

# Choose what this run needs: groups of deploy/downloads.toml, and EXECUTABLE:DEBIAN_PACKAGE.
downloads=servers
programs="chromium:chromium chromium-headless-shell:chromium-headless-shell curl:curl wget:wget shasum:perl openssl:openssl zstd:zstd"
programs="$programs ${CI:+npm:npm}" # elsewhere, the short run can skip the tests of the console's editor
case "$* " in
"run -e lint " | "run -e types " | "run -e audit ") downloads='' programs='' ;;
"run -e unit "*) programs=zstd:zstd ;;
"run -e speed ") programs="valgrind:valgrind cc:gcc" ;;
*"-m matrix"* | "run -e py315 " | "run -e lowest " | "run -e newest ") downloads='' ;;
*test_firefox*) programs="$programs firefox-esr:firefox-esr" ;;
*--slow*)
    programs="$programs promtool:prometheus npm:npm javac:default-jdk-headless systemd-analyze:systemd shellcheck:shellcheck"
    programs="$programs pgbouncer:pgbouncer haproxy:haproxy wrk:wrk ccache:ccache cc:gcc mvn:maven"
    programs="$programs /usr/share/maven-repo/org/apache/maven/plugins/maven-deploy-plugin:libmaven-deploy-plugin-java"
    programs="$programs php:php-cli /usr/share/doc/php-redis:php-redis ruby:ruby /usr/share/doc/ruby-redis:ruby-redis"
    programs="$programs /usr/share/doc/ruby-activesupport:ruby-activesupport"
    programs="$programs /usr/share/php/Illuminate/Cache:php-illuminate-cache /usr/share/php/Illuminate/Redis:php-illuminate-redis"
    case "$*" in
    "run -- "* | *browser*) programs="$programs firefox-esr:firefox-esr" ;;
    esac
    case "$*" in
    "run -- "* | *api* | *browser* | *cluster* | *deploy* | *project*) downloads="servers tools" ;;
    esac
    ;;
esac

[ "$(uname)" = Linux ] || downloads=${downloads#servers} # the tests with servers need Linux
prepare_environment "$downloads" "$programs"
case $downloads in
*tools) install_slow_libraries || echo "test.sh: going on without the dependency group slow" >&2 ;;
esac

# Build the console's editor if its sources have changed, or if npm has been installed after kvcore.
case $programs in
*chromium*) run_python python -m hatchling build --hooks-only --target wheel --directory .test ;;
esac

# The environments share the packages of .venv-test. Where CI is set, a missing Python is a failure.
export SHARED_PYTHON="$here/.venv-test/bin/python"
export TOX_OVERRIDE="testenv.deps=${CI:+;tox.skip_missing_interpreters=false}"
exec python scripts/run_tests.py "$@" </dev/null
