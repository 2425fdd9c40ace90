"""pyproject.toml agrees with the folders of the repository."""

from __future__ import annotations

import tomllib
from pathlib import Path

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
