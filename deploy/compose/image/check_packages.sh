#!/bin/sh
# Checks EXTRA_PACKAGES while the image is built, and removes the output of earlier builds from the plugins. The current folder
# has a copy of those parts of the clone that the build can use.
set -euf

fail() {
    echo "EXTRA_PACKAGES: $*" >&2
    exit 1
}

advice="Copy the plugin into the folder extra-packages of the clone, and name it as extra-packages/NAME. A symbolic link is not enough"

for package in ${EXTRA_PACKAGES-}; do
    path=${package%%\[*} # without extras
    case $path in
    # With -e, for example, the image would only point to a folder that it does not have.
    -*) fail "options of pip are not supported. Name only folders, wheels and packages, separated by spaces" ;;
    *://*) ;;
    /* | '~'* | .. | ../* | */../*) fail "$path does not begin at the root of the clone, or leaves the clone. $advice" ;;
    */*) [ -e "$path" ] || fail "the build cannot find $path. $advice" ;;
    # pip would download a package of this name, which may be somebody else's.
    *) [ ! -e "extra-packages/$path" ] || fail "$path is in the folder extra-packages, so name it as extra-packages/$path" ;;
    esac
done

# Without a `build-backend`, pip uses setuptools. A backend inside of the project (`backend-path`) may wrap setuptools.
uses_setuptools() {
    [ -f "$1/pyproject.toml" ] || return 0
    backend=$(sed -n "s/^[^#]*build-backend[\"']\{0,1\}[[:space:]]*=[[:space:]]*[\"']\([^\"']*\).*/\1/p" "$1/pyproject.toml")
    case $backend in
    '' | *setuptools* | pbr.*) ;;
    *) grep -q '^[^#]*backend-path' "$1/pyproject.toml" && grep -q "^[^#]*[\"']setuptools[^-_]" "$1/pyproject.toml" ;;
    esac
}

# With setuptools, `pip install .` leaves a copy of the code in the folder build of a project. setuptools packs that old copy if
# it is no older than the source, as after `cp -R`. .dockerignore cannot tell such output from a package of the plugin that is
# also named build, or from a library that another backend packs on purpose.
# `sort` waits for `find` to end, so that no folder is removed while `find` reads it.
set +f
find . -name pyproject.toml -o -name setup.py | sort | while IFS= read -r project_file; do
    uses_setuptools "${project_file%/*}" || continue
    build=${project_file%/*}/build
    for output in "$build"/lib "$build"/lib.* "$build"/bdist.* "$build"/scripts-* "$build"/temp.*; do
        if [ -d "$output" ] && [ ! -e "$output/__init__.py" ]; then
            echo "leaving out $output, the output of an earlier build"
            rm -rf "$output"
        fi
    done
done
