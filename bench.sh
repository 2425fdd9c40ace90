#!/bin/sh
# Runs the benchmark. See docs/reference/benchmark.md.
#   ./bench.sh           all parts, in about 35 minutes
#   ./bench.sh rates     one part
#   ./bench.sh publish   copy the saved results to the documentation; `publish rates` copies one part
#   ./bench.sh --help    all parts and options
set -eu

here=$(CDPATH='' cd -- "$(dirname -- "$0")" && pwd -P)
cd "$here"
. scripts/environment.sh

case "${1:-}" in
publish | -h | --help) prepare_environment "" "" ;;
guard | baseline) prepare_environment servers "valgrind:valgrind cc:gcc" ;;
*) prepare_environment servers "wrk:wrk etcd:etcd-server etcdctl:etcd-client h2load:nghttp2-client webdis:webdis" ;;
esac
exec python -m bench "$@"
