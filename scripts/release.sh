#!/bin/sh
# Builds the files of a release into dist/: scripts/release.sh v1.2.3
# It needs hatchling, npm and Docker, and uploads nothing. docs/extend/releases.md has the procedure.
set -eu

fail() {
    echo "${0##*/}: $*" >&2
    exit 1
}

cd -- "$(dirname -- "$0")/.."

[ $# = 1 ] || fail "usage: scripts/release.sh TAG"
version=$(hatchling version)
[ "$1" = "v$version" ] || fail "the tag is $1, but the version in kvcore/__init__.py needs the tag v$version"
grep -Eq "^## $version( |\$)" CHANGELOG.md || fail "CHANGELOG.md needs the heading \"## $version\""

# Hatchling would build the editor too, but would go on without the editor after a failure.
npm --prefix scripts/codemirror run build
hatchling build --directory dist
npm pack ./clients/typescript --pack-destination dist

image=kvcore:$version
archive=dist/kvcore-$version-image.tar
docker build --file deploy/compose/Dockerfile --build-arg "REVISION=$(git rev-parse HEAD)" --tag "$image" .
[ "$(docker run --rm "$image" --version)" = "kvcore $version" ] || fail "the image does not report version $version"
docker save --output "$archive" "$image"
gzip --force "$archive" # replaces the archive of an earlier run

cd dist
# The folder may also have other files, such as those of an earlier release.
name=kvcore-$version
shasum --algorithm 256 "$name-image.tar.gz" "$name-py3-none-any.whl" "$name.tar.gz" "$name.tgz" >SHA256SUMS
