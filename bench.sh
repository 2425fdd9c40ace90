#!/bin/sh
# Runs the benchmark. See docs/reference/benchmark.md.
#   ./bench.sh           all parts, in about 15 minutes
#   ./bench.sh rates     one part
#   ./bench.sh publish   copy the saved results to the documentation; `publish rates` copies one part
#   ./bench.sh --help    all parts and options
set -eu

here=$(CDPATH='' cd -- "$(dirname -- "$0")" && pwd -P)
cd "$here"
. scripts/environment.sh

needed="redis-server:redis-server rabbitmq-server:rabbitmq-server postgres:postgresql"
case "${1:-}" in
publish | -h | --help) needed= ;;
guard | baseline) needed="$needed valgrind:valgrind cc:gcc" ;;
*) needed="$needed wrk:wrk etcd:etcd-server webdis:webdis nginx:nginx-light" ;;
esac
prepare_environment "$needed"
exec python -m bench "$@"
