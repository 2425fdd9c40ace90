"""`kvctl serve` creates no empty database because it was started in the wrong folder."""

from pathlib import Path

import pytest

from tests.support.kvctl import kvctl


@pytest.mark.parametrize(
    ("folder", "is_option", "path", "database", "serves"),
    [
        ("elsewhere", True, "kv.db", "home", False),
        ("elsewhere", True, "kv.db", None, False),
        ("elsewhere", False, "kv.db", "home", False),
        ("elsewhere", False, "kv.db", None, True),  # the first start in the image, or under systemd
        ("elsewhere", True, "kv.db", "elsewhere", True),
        ("elsewhere", True, "{root}/kv.db", None, True),
        ("home", True, "kv.db", None, True),
    ],
)
def test_a_relative_path_with_a_configuration_elsewhere(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    *,
    folder: str,
    is_option: bool,
    path: str,
    database: str | None,
    serves: bool,
) -> None:
    """The configuration file is in `home`, and `database` is the folder that has a database."""
    for name in ("home", "elsewhere"):
        (tmp_path / name).mkdir()
    if database:
        (tmp_path / database / path).touch()
    config = tmp_path / "home" / "kvcore.toml"
    config.write_text(f"store.sqlite.path = '{path.format(root=tmp_path)}'")

    started: list[object] = []
    monkeypatch.setattr("kvcore.cli._node.run_node", lambda *arguments: started.append(arguments))
    monkeypatch.setattr("kvcore.node.logs.configure", lambda *_, **__: None)
    monkeypatch.chdir(tmp_path / folder)
    if not is_option:
        monkeypatch.setenv("KVCORE_CONFIG", str(config))

    options = ["--config", str(config)] if is_option else []
    result = kvctl("serve", *options)
    assert bool(started) is serves, result.stderr
    assert ("absolute path" in result.stderr) is not serves
    assert ("For a new node" in result.stderr) is not serves

    check = kvctl("config", "check", *options)
    assert check.exit_code == 0
    assert ("For a new node" in check.stderr) is not serves
