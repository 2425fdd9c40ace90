"""The wrapper that encrypts: conformance, its format, forged values, its keys, and the pages of a rewrite."""

import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import ClassVar

import pytest
from msgspec.structs import replace

from kvcore.backends.factory import BackendFactory
from kvcore.backends.store import Store
from kvcore.backends.wrapper import find_unreadable, find_unreadable_result
from kvcore.config import resolve_mapping
from kvcore.errors import PluginError, RequestError, SettingsError
from kvcore.model import JSON, ZERO, Entry, Limits
from kvcore.node.runtime import open_node
from kvcore.registry import load_plugins
from kvcore.system.reloading import reload_all
from kvcore.system.secret import Secret
from kvcore.testing import StoreConformance
from kvcore.testing.samples import version
from kvcore.testing.store.fixtures import commit_entries, read_snapshot
from kvcore_store_encryption import EncryptionSettings
from kvcore_store_encryption.rewrite import RewritePage, RewriteRequest, rewrite_page
from kvcore_store_encryption.store import EncryptedStore
from kvcore_store_memory import MemoryStore
from kvcore_store_sqlite import SqliteSettings, kvcore_stores
from kvcore_store_sqlite.store import open_sqlite
from tests.support.encrypted_nodes import new_key

OLD, NEW = new_key(), new_key()
ENTRY = Entry(version(1), b'"secret"')


def encrypted(inner: Store, *keys: str) -> EncryptedStore:
    """Return a store with these encryption keys."""
    return EncryptedStore(inner, EncryptionSettings(keys=Secret(" ".join(keys))))


@asynccontextmanager
async def open_encrypted(settings: SqliteSettings) -> AsyncIterator[Store]:
    """Yield an encrypted SQLite store."""
    async with open_sqlite(settings) as inner:
        yield encrypted(inner, NEW)


@pytest.mark.slow
class TestEncryptedStore(StoreConformance):
    """The conformance suite."""

    factory: ClassVar[BackendFactory[Store]] = replace(next(iter(kvcore_stores())), open=open_encrypted)

    @pytest.fixture
    def settings(self, tmp_path: Path) -> SqliteSettings:
        """Return the settings of a new database."""
        return SqliteSettings(path=str(tmp_path / "kvcore.db"))


def test_a_value_of_the_first_release_can_be_read() -> None:
    """The label, the key id and the encrypted bytes are stored formats."""
    store = encrypted(MemoryStore(), "A" * 43 + "=")
    data = bytes.fromhex(
        "0168a6a685eaf30d450ab43d2c3198fc76efb13f57bf288778cb8f9c8866ec079d82181772b53077b533fa32ad08a584d7e1a7d321"
    )
    assert store.decode_entry("a", Entry(version(1), data, f"@encryption:8 {JSON}")) == ENTRY


def test_equal_values_share_neither_salt_nor_nonce() -> None:
    """So the database cannot tell that they are equal."""
    first, second = (encrypted(MemoryStore(), NEW).encode("a", b"1", JSON) or b"" for _ in range(2))
    assert first[5:17] != second[5:17]
    assert first[17:29] != second[17:29]


def test_a_changed_moved_or_plain_value_is_refused() -> None:
    """Somebody who can write to the database cannot forge a value."""
    store = encrypted(MemoryStore(), NEW)
    stored = store.encode_entry("a", ENTRY)
    data = stored.value or b""
    forgeries = [
        ENTRY,
        store.encode_entry("b", ENTRY),
        replace(stored, media_type="@encryption:8 text/html"),
        replace(stored, media_type=JSON),
        replace(stored, value=ENTRY.value),
        *(replace(stored, value=data[:size]) for size in range(len(data))),
        *(replace(stored, value=data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]) for at in range(len(data))),
    ]
    assert [entry for entry in forgeries if not find_unreadable("a", store.decode_entry("a", entry))] == []
    assert store.decode_entry("a", stored) == ENTRY


async def test_a_moved_or_plain_result_is_refused() -> None:
    """A retry cannot be given a forged result either."""
    inner, (real, moved, plain) = MemoryStore(), (bytes([number]) * 16 for number in range(3))
    store = encrypted(inner, NEW)
    await commit_entries(store, {}, {real: b"result"})
    await commit_entries(inner, {}, {moved: (await read_snapshot(inner, [], [real])).results[real], plain: b"result"})
    results = (await read_snapshot(store, [], [real, moved, plain])).results
    assert [bool(find_unreadable_result(results[digest])) for digest in (real, moved, plain)] == [False, True, True]


async def test_a_plain_value_that_looks_encrypted_stays_as_it_is() -> None:
    """A client cannot make the node decrypt bytes of its choice."""
    inner = MemoryStore()
    store = encrypted(inner, NEW, "plaintext")
    entry = Entry(version(1), store.encode("a", b"secret", "a/b"), "a/b")
    await commit_entries(inner, {"a": entry})
    assert list(await store.get(["a"])) == [entry]


# --- settings ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("keys", [" ", NEW[4:], f"{NEW} plain", f"id:{NEW}"], ids=["none", "short", "word", "name"])
def test_invalid_keys_are_refused_without_being_quoted(keys: str) -> None:
    """The message says how to create a key."""
    with pytest.raises(SettingsError, match="openssl rand") as caught:
        resolve_mapping(load_plugins(), {"plugins": {"store_encryption": {"keys": keys}}})
    assert NEW[4:] not in str(caught.value)


def test_a_file_of_keys_can_be_replaced(tmp_path: Path) -> None:
    """A file that is not valid, or was overwritten with another key, leaves the keys as they are."""
    (file := tmp_path / "keys").write_text(f"{OLD}\n")
    resolved = resolve_mapping(load_plugins(), {"plugins": {"store_encryption": {"keys_file": str(file)}}})
    store = load_plugins().wrap_store(MemoryStore(), resolved)
    assert isinstance(store, EncryptedStore)
    for text in (f"{NEW}\n{OLD}\n", "broken", new_key(), "plaintext", f"{new_key()} plaintext"):
        file.write_text(text)
        reload_all()
        assert store.describe() == encrypted(MemoryStore(), NEW, OLD).describe()


@pytest.mark.parametrize("is_off", [False, True])
def test_only_the_last_step_of_turning_encryption_off_may_drop_all_keys(tmp_path: Path, is_off: bool) -> None:
    """A store that is being encrypted lists `plaintext` too."""
    (file := tmp_path / "keys").write_text(f"plaintext\n{OLD}" if is_off else f"{OLD}\nplaintext")
    resolved = resolve_mapping(load_plugins(), {"plugins": {"store_encryption": {"keys_file": str(file)}}})
    store = load_plugins().wrap_store(MemoryStore(), resolved)
    before = store.describe()

    file.write_text("plaintext")
    reload_all()

    assert store.describe() == ("plaintext" if is_off else before)


async def test_a_node_does_not_start_without_the_library(monkeypatch: pytest.MonkeyPatch) -> None:
    """The message names the extra."""
    monkeypatch.delitem(sys.modules, "kvcore_store_encryption.store")
    monkeypatch.setitem(sys.modules, "cryptography.exceptions", None)
    plugins = load_plugins()
    resolved = resolve_mapping(plugins, {"profile": "memory", "plugins": {"store_encryption": {"keys": NEW}}})
    with pytest.raises(PluginError, match=r"\[encryption\]"):
        async with open_node(resolved, plugins):
            pass


def test_the_plugin_imports_nothing_heavy_while_it_is_off() -> None:
    """Every process loads it."""
    code = "import sys, kvcore_store_encryption; assert not {'cryptography', 'litestar', 'typer'} & set(sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)


# --- rewriting --------------------------------------------------------------------------------------------------------


async def rewrite_all(store: EncryptedStore) -> list[RewritePage]:
    """Return the pages of one pass."""
    pages = [await rewrite_page(store, RewriteRequest(key_id=store.current_key_id))]
    while pages[-1].after is not None:
        pages.append(await rewrite_page(store, RewriteRequest(key_id=store.current_key_id, after=pages[-1].after)))
    return pages


@pytest.mark.parametrize(("old", "new"), [("plaintext", NEW), (OLD, NEW), (OLD, "plaintext")], ids=["on", "new", "off"])
async def test_a_rewrite_changes_only_the_encryption(old: str, new: str) -> None:
    """Versions, media types and expiry stay, over pages that end by count and by size. A second pass writes nothing."""
    inner = MemoryStore()
    sizes = [2 << 20, 700_000, 700_000, *[0, 5] * 300]
    entries = {f"{n:03}": Entry(version(n + 1), bytes(size), "a/b", 2**47 + n) for n, size in enumerate(sizes)}
    await commit_entries(encrypted(inner, old), entries)
    for expected in (len(entries), 0):
        pages = await rewrite_all(encrypted(inner, new, old))
        assert sum(page.checked for page in pages) == len(entries)
        assert sum(page.rewritten for page in pages) == expected
    assert (await read_snapshot(encrypted(inner, new), entries)).entries == entries


async def test_a_rewrite_undoes_no_concurrent_write(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keys are replaced, deleted and expired after the rewrite has read them."""
    now_ms = 0
    inner = MemoryStore(now_ms=lambda: now_ms)
    store, get = encrypted(inner, NEW, OLD), inner.get
    before = dict.fromkeys(("replaced", "deleted", "same"), ENTRY) | {"expired": replace(ENTRY, expires_at_ms=5)}
    after = {"replaced": Entry(version(2), b"2"), "deleted": Entry(version(2))}
    await commit_entries(encrypted(inner, OLD), before)

    async def get_then_write(keys: Sequence[str]) -> Sequence[Entry | None]:
        nonlocal now_ms
        entries, now_ms = await get(keys), 9
        await commit_entries(store, after)
        await store.purge(ZERO, 9)
        return entries

    monkeypatch.setattr(inner, "get", get_then_write)
    (page,) = await rewrite_all(store)
    assert page.old == 4
    assert page.rewritten == 1
    expected = after | {"same": ENTRY, "expired": Entry(ENTRY.version, expires_at_ms=5)}
    assert (await read_snapshot(store, before)).entries == expected


@pytest.mark.parametrize(
    ("wrap", "keys", "reason"),
    [
        (lambda inner: encrypted(inner, OLD), [NEW], "needs the encryption key"),
        (lambda inner: inner, [NEW], "not encrypted"),
        (lambda inner: inner, [NEW, "plaintext"], "the limit is 50"),
    ],
    ids=["unknown key", "forged", "too large"],
)
async def test_a_rewrite_reports_and_keeps_what_it_cannot_rewrite(
    wrap: Callable[[Store], Store], keys: list[str], reason: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It does not make a forged value valid by encrypting it."""
    inner = MemoryStore()
    await commit_entries(wrap(inner), {"a": ENTRY})
    monkeypatch.setattr(MemoryStore, "limits", Limits(max_key_bytes=9, max_value_bytes=50))
    before = await inner.get(["a"])
    (page,) = await rewrite_all(encrypted(inner, *keys))
    assert reason in page.failures["a"]
    assert await inner.get(["a"]) == before


async def test_a_node_with_another_first_key_refuses_to_rewrite() -> None:
    """Behind a load balancer, it would undo the work of the others."""
    with pytest.raises(RequestError, match="encrypts with"):
        await rewrite_page(encrypted(MemoryStore(), OLD, NEW), RewriteRequest(key_id="plaintext"))
