"""Which releases of kvcore may use a database schema.

With each migration, a store records the oldest release that still works afterwards. An older release can then tell
whether it may use a schema with migrations that it does not know, so that users can go back after an upgrade.
"""

import re

import kvcore


def read_oldest_version(script: str) -> str:
    """Return the oldest release that still works after a migration in SQL.

    The script names that release in a line such as `-- oldest version: 0.1.0`. The default is the current release.
    """
    match = re.search(r"^-- oldest version: (\d+\.\d+\.\d+)$", script, re.MULTILINE)
    return match[1] if match else kvcore.__version__


def may_use_schema(oldest_version: str) -> bool:
    """Return True if this release may use a schema with an unknown migration that has recorded `oldest_version`."""
    return bool(oldest_version) and _parse(oldest_version) <= _parse(kvcore.__version__)


def _parse(version: str) -> list[int]:
    """Return the major, minor and patch numbers of a release."""
    return [int(number) for number in re.findall(r"\d+", version)[:3]]
