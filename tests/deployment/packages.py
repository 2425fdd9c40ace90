"""Packages that npm fetches for a test."""

from __future__ import annotations

import subprocess
from pathlib import Path

from deploy.servers.group import find_executable
from tests.support.fixtures import required, skip_or_fail

__all__ = ("fetch",)


def fetch(package: str, folder: Path) -> Path:
    """Download an npm package into an empty folder and return its archive. Without npm, skip the test, or fail it if `CI` is set."""
    npm = required(lambda: find_executable("npm", package="npm"))
    command = [npm, "pack", "--prefer-offline", "--pack-destination", str(folder), package]
    result = subprocess.run(command, capture_output=True, text=True, check=False, timeout=200)
    if result.returncode:
        skip_or_fail(f"npm cannot fetch {package}: {result.stderr.strip()}")
    (archive,) = folder.iterdir()
    return archive
