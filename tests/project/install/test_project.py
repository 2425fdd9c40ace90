"""pyproject.toml agrees with the rest of the repository."""

import re
import tomllib
from itertools import chain
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.version import Version

ROOT = Path(__file__).parents[3]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
FOLDERS = sorted(path.parent.relative_to(ROOT) for path in ROOT.glob("plugins/*/*/__init__.py"))
PLUGINS = [folder.name for folder in FOLDERS]


def test_every_plugin_is_packaged_and_type_checked() -> None:
    """Each plugin has an entry point, is in the wheel, and is on mypy's path."""
    assert list(PROJECT["project"]["entry-points"]["kvcore.plugins"].values()) == PLUGINS
    assert PROJECT["tool"]["hatch"]["build"]["targets"]["wheel"]["packages"] == ["kvcore", *map(str, FOLDERS)]
    assert PROJECT["tool"]["mypy"]["mypy_path"].split(":") == [
        "examples/audit",
        *(str(folder.parent) for folder in FOLDERS),
    ]


def test_the_import_rules_name_every_plugin() -> None:
    """The linter has no pattern for a part of a name, and would not check a forgotten plugin."""
    rules = PROJECT["tool"]["importlinter"]
    contracts = {contract["name"]: contract for contract in rules["contracts"]}
    for modules in (
        rules["root_packages"],
        contracts["There are no import cycles"]["ancestors"],
        contracts["The core knows no plugin and no driver"]["forbidden_modules"],
        contracts["A plugin knows only the public modules"]["source_modules"],
    ):
        assert [module for module in modules if module.startswith("kvcore_")] == PLUGINS


def test_the_extra_otel_names_requests() -> None:
    """The plugin imports that library, and not every version of the exporter brings it."""
    assert "requests" in {Requirement(line).name for line in PROJECT["project"]["optional-dependencies"]["otel"]}


def test_only_the_extra_encryption_needs_a_recent_cryptography() -> None:
    """An application that embeds a node may have pyOpenSSL 25.0, which needs a version below 45."""
    floors = {
        extra: str(requirement.specifier)
        for extra, lines in PROJECT["project"]["optional-dependencies"].items()
        for requirement in map(Requirement, lines)
        if requirement.name == "cryptography"
    }

    assert floors == {"server": ">=42", "encryption": ">=45"}


@pytest.mark.parametrize("name", ["aio-pika", "aiormq", "litestar", "psycopg", "redis", "uvicorn"])
def test_a_library_whose_internals_are_used_has_a_version_cap(name: str) -> None:
    """Patch releases are allowed, and the next minor version is not. The extra for imports needs no cap."""
    extras = PROJECT["project"]["optional-dependencies"]
    requirements = map(Requirement, chain(extras["server"], extras["postgres"], extras["production"]))
    (allowed,) = (requirement.specifier for requirement in requirements if requirement.name == name)
    (pinned,) = map(Version, re.findall(rf"^{name}==(.+)", (ROOT / "constraints.txt").read_text(), re.MULTILINE))

    assert pinned in allowed
    assert f"{pinned.major}.{pinned.minor}.{pinned.micro + 1}" in allowed
    assert f"{pinned.major}.{pinned.minor + 1}" not in allowed
