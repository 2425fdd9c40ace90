"""Fails if the running Python lacks kvcore from this clone, or a library. start.sh and test.sh then install again.

Each argument is a requirement such as `kvcore[embedded]`, or the name of a dependency group in pyproject.toml.
The check reads the metadata of the libraries, because that needs no list of their modules.
"""

import sys
import tomllib
from functools import cache
from importlib.metadata import PackageNotFoundError, distribution
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from packaging.requirements import Requirement

ROOT: Final = Path(__file__).resolve().parents[1]


def main() -> None:
    """Exit with a message that names the first problem."""
    kvcore = find_spec("kvcore")
    if kvcore is None or Path(kvcore.origin or "").resolve() != ROOT / "kvcore/__init__.py":
        sys.exit(f"kvcore is not installed from {ROOT}")

    groups = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["dependency-groups"]
    named = [Requirement(text) for argument in sys.argv[1:] for text in groups.get(argument, [argument])]
    pending = [requirement for requirement in named if applies(requirement, extras=set())]
    checked = set()

    while pending:
        requirement = pending.pop()
        if requirement not in checked:
            checked.add(requirement)
            pending += check(requirement)


def check(requirement: Requirement) -> list[Requirement]:
    """Exit unless the requirement is met. Return what its library requires in turn."""
    version, dependencies = read_metadata(requirement.name)
    if not requirement.specifier.contains(version, prereleases=True):
        sys.exit(f"{requirement.name} {version} is installed, but {requirement.specifier} is required")

    return [dependency for dependency in dependencies if applies(dependency, requirement.extras)]


@cache
def read_metadata(name: str) -> tuple[str, list[Requirement]]:
    """Return the version and the dependencies of a library. Exit if the library is not installed."""
    try:
        metadata = distribution(name).metadata
    except PackageNotFoundError:
        sys.exit(f"{name} is not installed")

    return metadata["Version"], [Requirement(text) for text in metadata.get_all("Requires-Dist", [])]


def applies(dependency: Requirement, extras: set[str]) -> bool:
    """Return True if a library with these extras needs the dependency on this machine."""
    return dependency.marker is None or any(dependency.marker.evaluate({"extra": extra}) for extra in ("", *extras))


if __name__ == "__main__":
    main()
