# shellcheck shell=sh
# Installs Debian packages and creates a virtual environment, for start.sh and environment.sh, which read this file with `.`.
# Both define `fail`, which prints a message and exits.
# Python gets -I, so that it imports nothing from the current folder, which other users may be able to write to.

# A test compares this line with the classifiers in pyproject.toml.
tested_version=3.15

ensured_venv=

can_install_packages() {
    command -v apt-get >/dev/null && [ "$(id -u)" = 0 ]
}

# Install Debian packages. Their services are neither started nor enabled, because tests start servers of their own.
install_packages() (
    echo "${0##*/}: installing with apt: $*" >&2
    policy=/usr/sbin/policy-rc.d
    if [ ! -e "$policy" ] || grep -q "kvcore's test.sh" "$policy"; then
        trap 'rm -f "$policy"' EXIT
        trap 'exit 1' HUP INT TERM
        printf "#!/bin/sh\n# made by kvcore's test.sh\nexit 101\n" >"$policy"
        chmod +x "$policy"
    fi
    enabled=/etc/systemd/system/multi-user.target.wants
    enabled_before=$(echo "$enabled"/*.service)

    export DEBIAN_FRONTEND=noninteractive
    apt_get() { apt-get -o DPkg::Lock::Timeout=600 "$@" </dev/null >/dev/null 2>&1; }
    apt_get update || true # the old package lists may be good enough
    if ! apt_get install -y --no-install-recommends "$@"; then
        for package in "$@"; do # an unknown package keeps apt from installing the others
            apt_get install -y --no-install-recommends "$package" || echo "${0##*/}: could not install $package" >&2
        done
    fi

    for link in "$enabled"/*.service; do
        case $enabled_before in *"$link"*) continue ;; esac
        update-rc.d "$(basename "$link" .service)" disable >/dev/null 2>&1 || true # only some have a SysV script
        rm -f "$link"
    done
)

# Make sure that the Python $1 can create virtual environments. Debian has that part in a separate package.
require_venv_module() {
    "$1" -I -c 'import ensurepip' 2>/dev/null && return
    if can_install_packages; then
        install_packages "${1##*/}-venv"
    fi
    "$1" -I -c 'import ensurepip' 2>/dev/null || fail "Python's venv module is missing. Install it with: sudo apt install ${1##*/}-venv"
}

is_tested_python() {
    "$1" -I -c 'import sys
sys.exit("%d.%d" % sys.version_info[:2] != sys.argv[1])' "$tested_version" 2>/dev/null
}

# Print the name of the Python to try first. The tested Python is preferred, because a newer Python may lack wheels.
choose_preferred_python() {
    if ! is_tested_python python3 && "python$tested_version" -I -c 'import ensurepip' 2>/dev/null; then
        echo "python$tested_version"
    else
        echo python3
    fi
}

# Print the path of the preferred Python, or else of any Python that is new enough.
# The folder that the advice names need not be on PATH, where its programs would hide the system's openssl and python3.
find_python() {
    folder=.local/python$tested_version
    advised=${HOME:-}/$folder/bin/python$tested_version

    for name in "$(choose_preferred_python)" python3.15 "$advised" python3.16 python3.17 python3.18 python3.19; do
        if "$name" -I -c 'import sys; sys.exit(sys.version_info < (3, 15))' 2>/dev/null; then
            require_venv_module "$name"
            command -v "$name"
            return
        fi
    done

    fail "needs Python $tested_version on PATH; python3 is $(python3 -V 2>/dev/null || echo 'missing').
To install it without root, get micromamba from https://mamba.readthedocs.io, run this command, and start again:

    micromamba create --yes --prefix ~/$folder --channel conda-forge python=$tested_version

That Python ignores your system's certificate authorities. See docs/start/install.md#versions-of-python"
}

# Run the Python $1 with the other arguments. A signal that ends this script also ends it and its children.
# A shell runs traps only while it waits for a job in the background. pip starts children, so it gets a process group.
run_python() {
    interpreter=$1
    shift
    trap 'stop_python HUP' HUP
    trap 'stop_python INT' INT
    trap 'stop_python TERM' TERM
    "$interpreter" -I -c 'import os, sys; os.setpgid(0, 0); os.execv(sys.executable, [sys.executable, *sys.argv[1:]])' "$@" &
    python_status=0
    wait $! || python_status=$?
    trap - HUP INT TERM
    return $python_status
}

# Stop the job of run_python, which may not have its group yet. Then end this script with the signal $1.
stop_python() {
    kill -s TERM -- "-${!:-}" 2>/dev/null || kill "${!:-}" 2>/dev/null || true
    wait "${!:-}" 2>/dev/null || true
    trap - "$1"
    kill -s "$1" $$
    exit 1 # process 1 of a container ignores the signal
}

# Download the group $2 of deploy/downloads.toml with the Python $1. The downloader reports its own failures, unless its
# native library crashes. Ctrl-C is not mistaken for a crash, because run_python then ends the whole script.
download_group() {
    run_python "$1" -P -m deploy.downloads "$2" ||
        echo "${0##*/}: the download of the $2 ended with status $?. Using what is installed on this machine instead" >&2
}

# Provide an environment with pip at $1. No environment is ever deleted, because even ours may have the user's plugins.
ensure_venv() {
    # start.sh may install twice in one run, and must not repeat the warnings.
    [ "$ensured_venv" != "$1" ] || return 0
    ensured_venv=$1

    if is_vacant "$1"; then
        create_venv "$1"
    elif ! has_working_python "$1"; then
        is_our_venv "$1" ||
            fail "$1 is not a working environment with Python 3.15 or newer, and was left unchanged. $(advise_new_venv "$1")"
        repair_venv "$1"
    elif has_changed_version "$1"; then
        echo "${0##*/}: the Python of $1 has changed its version. If you have added plugins or libraries, install them again" >&2
    fi

    if has_moved "$1"; then
        echo "${0##*/}: $1 was moved or copied, so its activate script uses the old folder, and its pip may too." \
            "'$1/bin/python' -m pip still works. $(advise_new_venv "$1")" >&2
    fi

    if ! is_tested_python "$1/bin/python"; then
        echo "${0##*/}: $1 has $("$1/bin/python" -V), but kvcore is tested with $tested_version. If the installation fails," \
            "put python$tested_version with its venv module on PATH, and replace the environment. $(advise_new_venv "$1")" >&2
    fi

    if is_our_venv "$1"; then
        remove_unfinished_pip "$1"
    fi

    # uv leaves pip out, or removes pip.
    if ! "$1/bin/python" -I -m pip --version >/dev/null 2>&1; then
        require_venv_module "$1/bin/python3"
        run_python "$1/bin/python" -I -m ensurepip --default-pip >/dev/null ||
            fail "cannot add pip to $1, see above. $(advise_new_venv "$1")"
    fi
}

# Install into the environment $1 with pip. --no-user overrides PIP_USER and pip.conf, with which pip would refuse.
install_with_pip() {
    target=$1
    shift
    run_python "$target/bin/python" -m pip install --no-user --quiet --disable-pip-version-check -c constraints.txt "$@" >&2
}

# After an interruption, ensurepip can mistake a half-installed pip for a complete pip. INSTALLER is written last.
remove_unfinished_pip() {
    for record in "$1"/lib/python3*/site-packages/pip-[0-9]*.dist-info; do
        if [ -d "$record" ] && [ ! -e "$record/INSTALLER" ]; then
            rm -rf "${record%/*}/pip" "$record"
        fi
    done
}

advise_new_venv() {
    echo "To get a new environment at the next start, without the plugins that you have added, run: mv -i '$1' '$1.old'"
}

# Succeed if $1 has a Python that is new enough and installs into $1, as in the environments of venv, uv and conda.
has_working_python() {
    "$1/bin/python" -I -c 'import os, sys
sys.exit(sys.version_info < (3, 15) or not os.path.samefile(sys.prefix, sys.argv[1]))' "$1" >/dev/null 2>&1
}

# Succeed if $1 has libraries only for another version of Python, as after a system upgrade that has replaced python3.
has_changed_version() {
    "$1/bin/python" -I -c 'import pathlib, sys, sysconfig
has_own_folder = pathlib.Path(sysconfig.get_path("purelib")).exists()
has_any_folder = any(pathlib.Path(sys.prefix).glob("lib/python3*/site-packages"))
sys.exit(has_own_folder or not has_any_folder)' 2>/dev/null
}

# Succeed if the activate script of $1 names another folder. pyvenv.cfg cannot tell, because a repair rewrites that file.
# The script is read and not run, because the user may have added commands. Without a script or a path, the check fails.
has_moved() {
    "$1/bin/python" -I - "$1" 2>/dev/null <<'END'
import os, pathlib, re, shlex, sys

environment = pathlib.Path(sys.argv[1])
script = (environment / "bin/activate").read_text()
assignment = re.search(r"""^ *(?:export )?VIRTUAL_ENV=(['"]?/.*)""", script, re.MULTILINE)
original = shlex.split(assignment[1])[0]
sys.exit(os.path.exists(original) and environment.samefile(original))
END
}

# Succeed if $1 is missing or an empty folder. A link may lead to a disk that is not mounted.
is_vacant() {
    [ ! -L "$1" ] || return 1
    [ ! -e "$1" ] || [ -z "$(ls -A "$1" 2>&1)" ]
}

is_our_venv() {
    [ ! -L "$1" ] && [ -e "$1/created-by-kvcore" ]
}

# Create a virtual environment at $1. The marker comes first, so that the next start can finish an interrupted creation.
create_venv() {
    python=$(find_python) || exit 1
    { mkdir -p "$1" && touch "$1/created-by-kvcore"; } 2>/dev/null || fail "cannot write to $1"

    upgrade=
    [ ! -e "$1/bin/activate" ] || upgrade=--upgrade # keeps what the user has added to that script
    run_python "$python" -I -m venv --without-pip $upgrade "$1" >&2 || fail "cannot create a virtual environment at $1, see above"
}

# Link the environment $1 to a Python that works, for example after an upgrade of the system has removed its Python.
repair_venv() {
    find_python >/dev/null # without a replacement, this stops the script before anything has changed
    echo "${0##*/}: the Python of $1 is too old or does not work, so it is replaced. If you have added plugins or libraries, install them again" >&2
    rm -f "$1/bin/python" "$1/bin/python3" "$1"/bin/python3.[0-9][0-9]
    create_venv "$1"
}

# Stop if the environment $1 lacks a plugin that it had under another version of Python, or before advise_new_venv.
# A plugin may protect the keys, so the node must not start without it. The old metadata stays, and stops each start.
require_former_plugins() {
    lost=$("$1/bin/python" -I - "$1" <<'END'
import glob, shlex, sys
from importlib.metadata import Distribution, distributions

environment = sys.argv[1]
lost = {}
for folder in (environment, f"{environment}.old"):
    for record in sorted(glob.glob(f"{glob.escape(folder)}/lib/python3*/site-packages/*.dist-info/entry_points.txt")):
        path = record.removesuffix("/entry_points.txt")
        old = Distribution.at(path)
        if "[kvcore.plugins]" in old.read_text("entry_points.txt") and old.name != "kvcore":
            if not any(distributions(name=old.name)):
                lost[path] = old.name

if lost:
    print(
        f"{environment} lacks plugins that it had before: {', '.join(sorted(set(lost.values())))}. In the clone, install",
        f"each again with: {shlex.quote(sys.executable)} -m pip install -e . /path/to/plugin.",
        f"To start without them, run: rm -r {shlex.join(lost)}",
    )
END
    ) || fail "cannot check the plugins of $1, see above"
    [ -z "$lost" ] || fail "$lost"
}

# Succeed if the environment $1 has kvcore from this clone, and all of $2: a requirement or a dependency group.
has_libraries() {
    # shellcheck disable=SC2154 # the caller sets $here
    "$1/bin/python" -I "$here/scripts/check_installation.py" "$2" 2>/dev/null
}
