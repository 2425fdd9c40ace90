# shellcheck shell=sh disable=SC2154 # the caller sets $here
# Installs servers and the development environment, for test.sh and bench.sh. They read this file with `.` in the root of the
# repository, which is $here.

. scripts/venv.sh

fail() {
    echo "${0##*/}: $*" >&2
    exit 1
}

PATH=$PATH:/usr/sbin
export PATH

# Python compiles each module once, on first use. Compiling all packages in advance takes much longer.
unset PYTHONDONTWRITEBYTECODE

# Print the packages of the executables or absolute paths that are missing.
missing_packages() {
    for pair in "$@"; do
        case $pair in /*) [ -e "${pair%:*}" ] && continue ;; esac
        command -v "${pair%:*}" >/dev/null || echo "${pair#*:}"
    done
}

# This uses uv because it is much faster than pip.
install_libraries() {
    .venv-test/bin/uv pip install --quiet --python .venv-test/bin/python -c constraints.txt "$@" >&2
}

# Install the dependency group slow. Like the group dev, it is installed afresh after the fingerprint has changed.
install_slow_libraries() {
    reinstall=
    [ "$(cat .venv-test/installed-slow 2>/dev/null)" = "$fingerprint" ] || reinstall=--reinstall
    install_libraries $reinstall --group slow || return
    echo "$fingerprint" >.venv-test/installed-slow
}

# Remove the environments that tox has created. A link may lead to the environments of another project.
remove_tox_environments() {
    [ ! -L .tox ] || return 0
    for record in .tox/*/.tox-info.json .tox/.pkg*/.tox-info.json; do
        [ ! -e "$record" ] || rm -rf "${record%/*}"
    done
}

# Create .venv-test and put it on PATH. Download the groups of deploy/downloads.toml that $1 lists.
# As root on Debian, also install the programs in $2, a list of EXECUTABLE:DEBIAN_PACKAGE.
prepare_environment() {
    # Install again when a list of packages, an entry point or the folder has changed, or a library is missing.
    fingerprint=$(echo "$here" && cksum constraints.txt pyproject.toml)
    if [ "$(cat .venv-test/installed 2>/dev/null)" != "$fingerprint" ] || ! has_libraries .venv-test dev; then
        ensure_venv "$here/.venv-test"
        rm -f .venv-test/installed
        remove_tox_environments
    fi

    # shellcheck disable=SC2086 # lists of words
    if can_install_packages; then
        missing=$(missing_packages $2)
        [ -z "$missing" ] || install_packages $missing &
    fi

    if [ ! -e .venv-test/installed ]; then
        echo "${0##*/}: installing the libraries into .venv-test, which takes about a minute" >&2
        install_with_pip .venv-test uv ||
            fail "could not install uv, see above. $(advise_new_venv "$here/.venv-test")"
        # --reinstall, because programs such as pytest contain the path of the environment, and the clone may have moved.
        install_libraries --reinstall -e . --group dev ||
            fail "could not install the libraries, see above. $(advise_new_venv "$here/.venv-test")"
        echo "$fingerprint" >.venv-test/installed
    fi
    PATH=$here/.venv-test/bin:$PATH

    for group in $1; do
        download_group python "$group"
    done
    wait
}
