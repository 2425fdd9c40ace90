#!/bin/sh
# Writes constraints.txt again, with the newest versions that pyproject.toml allows.
# To keep a library at an older version, limit it in pyproject.toml, and write the reason beside the limit.
set -eu

here=$(CDPATH='' cd -- "$(dirname -- "$0")/.." && pwd -P)
cd "$here"
PATH=$here/.venv-test/bin:$here/.venv/bin:$PATH

if ! command -v uv >/dev/null; then
    echo "${0##*/}: needs uv, which ./test.sh installs" >&2
    exit 1
fi

# pip gets no tested version, because each environment brings its own pip.
versions=$(uv pip compile pyproject.toml --all-extras --group dev --group slow \
    --universal --python-version 3.15 --refresh \
    --no-emit-package kvcore --no-emit-package pip --no-annotate --no-header --color never)

cat >constraints.txt <<END
# The versions that the tests, start.sh and uv install. pyproject.toml has the ranges that kvcore accepts.
# scripts/update_constraints.sh writes this file.
$versions
END
