#!/bin/sh
# Runs the benchmark. See docs/understand/performance.md.
#   ./bench.sh                    all parts, in about 30 minutes
#   ./bench.sh goals              one part
#   ./bench.sh report --publish   copy the saved results to docs/
#   ./bench.sh --help             all parts and options
set -eu

here=$(CDPATH='' cd -- "$(dirname -- "$0")" && pwd -P)
cd "$here"
. scripts/environment.sh

needed="redis-server:redis-server rabbitmq-server:rabbitmq-server postgres:postgresql"
case "${1:-}" in
report | -h | --help) needed= ;;
guard | baseline) needed="$needed valgrind:valgrind cc:gcc" ;;
*) needed="$needed wrk:wrk etcd:etcd-server webdis:webdis nginx:nginx-light" ;;
esac
prepare_environment "$needed"
exec python -m bench "$@"
