"""Helpers for the tests that replace certificates."""

import shutil
from pathlib import Path
from typing import Any

from kvcore.backends.cache import Cache
from kvcore.backends.queue import Queue
from kvcore.errors import UnavailableError


def copy_certificates(certificates: Path, folder: Path, authority: str, client: str) -> dict[str, Any]:
    """Copy files of the fixture `certificates` to fixed names in a folder, and return the settings for them."""
    names = {"tls_ca_file": f"{authority}.crt", "tls_cert_file": f"{client}.crt", "tls_key_file": f"{client}.key"}
    return {setting: str(shutil.copy(certificates / name, folder / setting)) for setting, name in names.items()}


async def responds(backend: Cache | Queue) -> bool:
    """Return True if a ping succeeds."""
    try:
        await backend.ping()
    except UnavailableError:
        return False
    return True
