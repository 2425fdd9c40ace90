#!/bin/sh
# Checks EXTRA_PACKAGES while the image is built. The current folder has those parts of the clone that the build can use.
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
