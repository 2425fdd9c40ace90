"""Stand-ins for the public images that deploy/compose names, for machines that cannot pull them."""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path

from tests.deploy.containers.engine import Engine

__all__ = ("make_stand_ins",)

_STAND_INS = Path(__file__).parent / "stand_ins"
_DEBIAN = "kvcore-stand-in/debian:bookworm"
_LOCAL_CA_FOLDER = Path("usr/local/share/ca-certificates")


def make_stand_ins(engine: Engine, images: list[str], folder: Path) -> None:
    """Build an image of each name, such as "redis:8.10.2-trixie", from Debian's package of that server.

    This takes two minutes, with temporary files in `folder`.
    """
    _import_debian(engine, folder / "debian")
    for image in images:
        target = image.rpartition(":")[0]
        engine.docker("build", "--quiet", f"--target={target}", f"--tag={image}", str(_STAND_INS))


def _import_debian(engine: Engine, root: Path) -> None:
    """Make a minimal Debian that trusts the same certificate authorities as this machine, such as a proxy's."""
    subprocess.run(
        ["debootstrap", "--variant=minbase", "--include=ca-certificates", "bookworm", str(root), *_mirrors()[:1]],
        check=True,
        stdout=subprocess.DEVNULL,
    )
    for certificate in (Path("/") / _LOCAL_CA_FOLDER).glob("*.crt"):
        shutil.copy(certificate, root / _LOCAL_CA_FOLDER)
    subprocess.run(["chroot", str(root), "update-ca-certificates"], check=True, capture_output=True)
    archive = root.with_suffix(".tar")
    subprocess.run(["tar", "--create", f"--file={archive}", f"--directory={root}", "."], check=True)
    shutil.rmtree(root)
    engine.docker("import", str(archive), _DEBIAN)
    archive.unlink()


def _mirrors() -> list[str]:
    """Return the package mirrors of this machine. Without any, debootstrap uses its default."""
    files = (Path("/etc/apt/sources.list"), Path("/etc/apt/sources.list.d/debian.sources"))
    text = "\n".join(file.read_text() for file in files if file.exists())
    return re.findall(r"^(?:URIs:|deb(?: \[[^]]*\])?) *(\S+)", text, re.MULTILINE)
