"""Download a group of programs from conda-forge, without root. downloads.toml lists the groups and their versions.

The group `servers` is installed in .test/servers, and likewise the others. To remove a group, delete its folder.
"""

import argparse
import asyncio
import fcntl
import hashlib
import os
import re
import shutil
import signal
import stat
import sys
import tempfile
import tomllib
from pathlib import Path
from typing import Final

_ROOT: Final = Path(__file__).resolve().parents[1]
_GROUPS: Final[dict[str, dict[str, str]]] = tomllib.loads(Path(__file__).with_suffix(".toml").read_text())
_OUTSIDE_CLONE: Final = Path("/var/tmp")  # noqa: S108 - `_is_own` refuses a folder that another user has put there
_PLAIN_PATH: Final = re.compile(r"[A-Za-z0-9_./-]{1,100}")
_CACHE: Final = "unfinished-download"
"""The subfolder for the packages. It exists only during a download, which always starts in an empty folder."""
_INDEX_TIMEOUT_S: Final = 90
_DOWNLOAD_TIMEOUT_S: Final = 1800


def find_downloaded(group: str) -> Path | None:
    """Return the folder with the executables of a group, or None if the pinned versions were not downloaded."""
    folder = _choose_folder(group)
    if os.access(folder / _manifest_name(group), os.R_OK) and _is_own(folder):
        return folder / "bin"
    return None


def is_reachable_by_all(path: Path) -> bool:
    """Return True if every user can enter each existing folder above an absolute path."""
    return all(parent.stat().st_mode & stat.S_IXOTH for parent in path.parents if parent.exists())


def main() -> None:
    """Download the group that the command line names."""
    parser = argparse.ArgumentParser(prog="python -m deploy.downloads", description=__doc__)
    parser.add_argument("group", choices=_GROUPS)
    group = parser.parse_args().group

    signal.signal(signal.SIGINT, signal.SIG_DFL)  # no traceback: the next run removes an incomplete download
    os.umask(0o022)  # root runs PostgreSQL as another user
    download(group)

    # Skip Python's finalisation, during which a thread of py-rattler can crash after a failed download.
    os._exit(0)


def download(group: str) -> None:
    """Install a group if necessary. A failure only prints a warning, because installed programs are the fallback."""
    if group == "servers" and os.environ.get("SERVERS_PATH"):
        _say(f"Downloading no servers, because SERVERS_PATH is {os.environ['SERVERS_PATH']}")
        return

    try:
        _provide(group)
    except Exception as error:  # noqa: BLE001 - the errors of py-rattler have no base class
        reason = str(error).strip().partition("\n")[0] or "no response"
        _say(f"Could not download the {group} from conda-forge: {reason}")
        _say("Using what is installed on this machine instead. The next run tries the download again.")


def _choose_folder(group: str) -> Path:
    """Return .test/GROUP if the programs can run there, and otherwise a folder outside the clone.

    The packages write their path into shell scripts without quotes, so a space breaks RabbitMQ and NGINX. And root runs
    PostgreSQL as another user, who cannot enter root's home folder.
    """
    folder = _ROOT / ".test" / group
    is_reachable = os.geteuid() != 0 or is_reachable_by_all(folder)
    if is_reachable and _PLAIN_PATH.fullmatch(str(folder)):
        return folder
    return _OUTSIDE_CLONE / f"kvcore-{group}-{_digest(os.geteuid(), _GROUPS[group])}"


def _manifest_name(group: str) -> str:
    """Return the name of the list of installed files, which is written last.

    The name depends on the versions and on the folder, because programs that were moved no longer run.
    """
    return f"installed-{_digest(_GROUPS[group], _choose_folder(group))}"


def _digest(*values: object) -> str:
    return hashlib.sha256(" ".join(map(str, values)).encode()).hexdigest()[:8]


def _is_own(folder: Path) -> bool:
    if folder.is_symlink():  # the link may lead to /var/tmp, where anybody can create the target again
        return False
    return folder.is_relative_to(_ROOT) or folder.lstat().st_uid == os.geteuid()


def _provide(group: str) -> None:
    """Install a group unless it is complete, and let .test/GROUP lead to it."""
    folder = _choose_folder(group)
    link = _ROOT / ".test" / group
    link.parent.mkdir(exist_ok=True)
    if link.is_symlink() and link.readlink() != folder:
        link.unlink(missing_ok=True)

    folder.mkdir(exist_ok=True)
    if not _is_own(folder):
        raise PermissionError(f"{folder} belongs to another user")

    descriptor = os.open(folder, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)  # ./test.sh and ./start.sh local can start at the same time
        _install_unless_complete(group, folder)
        if folder != link and not link.is_symlink():
            _create_link(link, folder)
    finally:
        os.close(descriptor)


def _create_link(link: Path, folder: Path) -> None:
    """Let users find the programs, to run or delete them. The scripts do not follow the link: see `_is_own`."""
    if link.exists():
        if link.stat().st_uid != os.geteuid():  # under sudo: the owner of the clone still needs these programs
            return
        _vacate(link)  # left from before the clone was moved
        link.rmdir()
    link.symlink_to(folder)


def _install_unless_complete(group: str, folder: Path) -> None:
    # Look for every file, because some systems delete the files in /var/tmp that were not used for a month.
    manifest = folder / _manifest_name(group)
    if manifest.exists() and all(map(os.path.lexists, manifest.read_text().splitlines())):
        return

    _vacate(folder)
    try:
        asyncio.run(_install(group, folder))
    except BaseException:
        _empty(folder)
        raise
    manifest.write_text("\n".join(map(str, folder.rglob("*"))))


def _vacate(folder: Path) -> None:
    """Delete an earlier download, and move all other files to a new folder, because they may be the user's."""
    if (folder / _CACHE).exists():
        _empty(folder)
    for manifest in list(folder.glob("installed-" + "[0-9a-f]" * 8)):
        _delete_listed(manifest)

    others = list(folder.iterdir())
    if others:
        kept = Path(tempfile.mkdtemp(prefix=f"{folder.name}-kept-", dir=folder.parent))
        for path in others:
            shutil.move(path, kept)
        _say(f"Moved unknown files from {folder} to {kept}. Delete that folder if you do not need them.")


def _delete_listed(manifest: Path) -> None:
    """Delete a manifest and the files that it lists. Its paths start with another folder if the clone has moved."""
    folder = manifest.parent
    lines = manifest.read_text().splitlines()
    original_folder = Path(min(lines, key=len, default="")).parent
    listed = set(lines)

    for path in sorted(folder.rglob("*"), reverse=True):  # each file comes before its folder
        if str(original_folder / path.relative_to(folder)) not in listed:
            continue
        if path.is_symlink() or not path.is_dir():
            path.unlink()
        elif not any(path.iterdir()):
            path.rmdir()

    manifest.unlink()


def _empty(folder: Path) -> None:
    for path in folder.iterdir():
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path, ignore_errors=True)
        else:
            path.unlink()


async def _install(group: str, folder: Path) -> None:
    import rattler  # noqa: PLC0415 - finding a program works without this library

    specs = [f"{name}={version}" for name, version in _GROUPS[group].items()]
    cache = folder / _CACHE
    _say(f"Looking up the {group} on conda-forge")
    async with asyncio.timeout(_INDEX_TIMEOUT_S):
        packages = await rattler.solve(
            ["conda-forge"], specs, gateway=rattler.Gateway(cache), virtual_packages=rattler.VirtualPackage.detect()
        )

    megabytes = sum(package.size or 0 for package in packages) / 1e6
    names = ", ".join(specs).replace("=", " ")
    _say(f"Downloading {names} ({megabytes:.0f} MB with libraries) into {folder}. You can delete that folder later.")
    async with asyncio.timeout(_DOWNLOAD_TIMEOUT_S):
        await rattler.install(packages, target_prefix=folder, cache_dir=cache, show_progress=sys.stderr.isatty())

    shutil.rmtree(cache)


def _say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)  # noqa: T201 - the output of this command


if __name__ == "__main__":
    main()
