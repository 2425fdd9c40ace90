"""The plugin validate-jsonschema."""

import json
import socket
from pathlib import Path
from typing import Any

import pytest

from kvcore.client import Client
from kvcore.config import resolve_mapping
from kvcore.plugin import ProposedWrite, RefusedByPluginError, SettingsError
from kvcore.registry import load_plugins
from kvcore_validate_jsonschema.check import build_check

USER = {"type": "object", "properties": {"age": {"type": "integer"}}, "required": ["age"]}


def save(folder: Path, schema: object, name: str = "schema") -> str:
    """Return the file of a schema."""
    (file := folder / f"{name}.json").write_text(json.dumps(schema))
    return str(file)


@pytest.fixture
def kvcore_config(tmp_path: Path) -> dict[str, Any]:
    """Configure two nested prefixes, on a node with a queue."""
    schemas = {"users/": save(tmp_path, USER), "users/count": save(tmp_path, {"maximum": 1}, "count")}
    return {"profile": "memory", "plugins": {"validate_jsonschema": {"schemas": schemas}}}


def test_values_must_match_the_schema_of_their_longest_prefix(kvcore_client: Client) -> None:
    """The client raises the reason. Results of patches count too, and deletions and other keys pass."""
    kvcore_client.put("users/ada", {"age": 36})
    kvcore_client.put("other", b"anything")
    with pytest.raises(
        RefusedByPluginError, match=r"'validate-jsonschema'.*'users/': at /age, the value is not of type"
    ):
        kvcore_client.put("users/ada", {"age": "old"})
    with pytest.raises(RefusedByPluginError, match="required"):
        kvcore_client.merge("users/ada", {"age": None})
    with pytest.raises(RefusedByPluginError, match="application/json"):
        kvcore_client.put("users/ada", b'{"age": 1}')
    kvcore_client.increment("users/count")
    with pytest.raises(RefusedByPluginError, match="maximum"):
        kvcore_client.increment("users/count")
    value = kvcore_client.get("users/ada")
    assert value is not None
    assert value.json() == {"age": 36}
    kvcore_client.delete("users/ada")


def test_it_checks_nothing_until_it_is_configured() -> None:
    """It is installed with kvcore."""
    plugins = load_plugins()
    assert "validate_jsonschema" in plugins.settings_classes
    assert plugins.collect("kvcore_check_write", resolve_mapping(plugins, {})) == []


def test_a_schema_that_cannot_be_used_is_named_and_nothing_is_fetched(tmp_path: Path) -> None:
    """A reference reaches neither a server nor a file."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        references = [f"http://127.0.0.1:{server.getsockname()[1]}/", f"file://{save(tmp_path, USER, 'user')}"]
        for schema in [{"type": "wrong"}, *({"$ref": reference} for reference in references)]:
            with pytest.raises(SettingsError, match=r"schema\.json"):
                build_check({"": save(tmp_path, schema)})
        server.setblocking(False)
        with pytest.raises(BlockingIOError):
            server.accept()
    with pytest.raises(SettingsError, match="missing"):
        build_check({"": str(tmp_path / "missing")})


@pytest.mark.parametrize("value", [b"{", b"\xff", b"[" * 100_000], ids=["cut off", "not UTF-8", "too deep"])
def test_a_value_that_is_not_json_is_refused(value: bytes, tmp_path: Path) -> None:
    """Plugins can write such values. The next value is checked as usual."""
    check = build_check({"": save(tmp_path, {})})
    with pytest.raises(RefusedByPluginError, match="not valid JSON"):
        check(ProposedWrite("key", value))
    check(ProposedWrite("key", b"[]"))


@pytest.mark.parametrize("media_type", ["application/json", "text/plain"])
@pytest.mark.parametrize("value", [b"", b"null", b"0", b"{}"])
def test_an_empty_value_is_not_a_deletion(value: bytes, media_type: str, tmp_path: Path) -> None:
    """It is checked like any other value, but only if the key begins with the prefix."""
    check = build_check({"users/": save(tmp_path, USER)})
    with pytest.raises(RefusedByPluginError):
        check(ProposedWrite("users/", value, media_type))
    check(ProposedWrite("old/users/", value, media_type))
