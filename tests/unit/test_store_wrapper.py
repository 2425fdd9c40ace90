"""`StoreWrapper`: what it forwards, and what it transforms."""

import inspect
import zlib
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any, ClassVar, get_overloads, get_type_hints
from unittest.mock import create_autospec

import pytest
from msgspec.structs import replace

from kvcore.backends.capabilities import Capability
from kvcore.backends.factory import BackendFactory, require
from kvcore.backends.key_range import KeyRange
from kvcore.backends.operations import Patch
from kvcore.backends.store import Store
from kvcore.backends.wrapper import StoreWrapper, find_unreadable, find_unreadable_result, iter_wrappers, strip_labels
from kvcore.config import resolve_mapping
from kvcore.errors import DamagedStoreError, PluginError, UnreadableValueError, unwrap
from kvcore.hookspecs import hookimpl
from kvcore.model import JSON, Entry
from kvcore.node.runtime import open_node, open_worker
from kvcore.registry import PluginRegistry, load_plugins
from kvcore.testing import StoreConformance
from kvcore.testing.samples import version
from kvcore.testing.store.fixtures import commit_entries, read_snapshot
from kvcore_store_memory import FACTORY, MemoryStore

DIGEST = bytes(16)
ENTRY = Entry(version(1), b"1" * 500)
PROTOCOLS = {Store} | {
    hints["return"]
    for hints in map(get_type_hints, get_overloads(require))
    if Store in getattr(hints["backend"], "__args__", [hints["backend"]])
}
MEMBERS = sorted(
    {name for protocol in PROTOCOLS for name in vars(protocol) if not name.startswith("_")} - {"capabilities"}
)


class Compressed(StoreWrapper):
    """Changes sizes in both directions."""

    def encode(self, key: str, value: bytes, media_type: str) -> bytes:
        return zlib.compress(value, 1)

    def decode(self, key: str, data: bytes, media_type: str) -> bytes:
        return zlib.decompress(data)


class Reversed(StoreWrapper):
    """Leaves short values as they are."""

    def encode(self, key: str, value: bytes, media_type: str) -> bytes | None:
        return value[::-1] if len(value) > 12 else None

    def decode(self, key: str, data: bytes, media_type: str) -> bytes:
        return data[::-1]


@asynccontextmanager
async def open_wrapped(_: object) -> AsyncIterator[Store]:
    """Yield a store with three wrappers."""
    yield StoreWrapper(Compressed(Reversed(MemoryStore())))


@pytest.mark.slow
class TestWrappedStore(StoreConformance):
    """The conformance suite."""

    factory: ClassVar[BackendFactory[Store]] = replace(FACTORY, open=open_wrapped)


@pytest.mark.parametrize("name", MEMBERS)
async def test_every_method_of_the_contracts_is_forwarded(name: str) -> None:
    """A new method of a store or of one of its capabilities fails here until the wrapper passes it on."""
    assert {"get", "limits", "scan", "add_prefix_fence", "trim_log", "reports", "pool"} <= set(MEMBERS)
    assert name in vars(StoreWrapper)
    inner = create_autospec(StoreWrapper, instance=True)
    inner.capabilities = frozenset(Capability)
    wrapper = StoreWrapper(inner)
    assert wrapper.capabilities == inner.capabilities
    member = getattr(wrapper, name)
    if isinstance(vars(StoreWrapper)[name], property):
        assert member is getattr(inner, name)
    elif name not in ("get", "apply", "transact", "scan", "log_snapshot", "edit_results"):
        # The other methods transform values, and the suite covers them.
        arguments = [object() for _ in inspect.signature(member).parameters]
        result: Any = member(*arguments)
        result = await result if inspect.isawaitable(result) else result
        getattr(inner, name).assert_called_once_with(*arguments)
        is_void = inspect.signature(member).return_annotation is None
        assert is_void or result is getattr(inner, name).return_value


async def test_values_from_before_the_wrapper_stay_readable() -> None:
    """They keep their sizes in a listing, even if they look encoded."""
    inner, old = MemoryStore(), Entry(version(1), zlib.compress(b"1"), "application/zlib")
    await commit_entries(inner, {"old": old}, {DIGEST: b"result"})
    store = Compressed(inner)
    await commit_entries(store, {"new": ENTRY})
    assert list(await store.get(["new", "old"])) == [ENTRY, old]
    assert (await read_snapshot(store, [], [DIGEST])).results == {DIGEST: b"result"}
    listed = [(item.size_bytes, item.media_type) for item in (await store.scan(KeyRange(), 9)).items]
    assert listed == [(500, JSON), (len(old.value or b""), old.media_type)]


@pytest.mark.parametrize("remaining", [StoreWrapper, Compressed, Reversed])
async def test_a_value_is_unreadable_without_one_of_its_wrappers(remaining: type[StoreWrapper]) -> None:
    """Nobody takes the encoded bytes for a value or a result."""
    inner = MemoryStore()
    await commit_entries(Compressed(Reversed(inner)), {"a": ENTRY}, {DIGEST: b"result"})
    snapshot = await read_snapshot(remaining(inner), ["a"], [DIGEST])
    missing = "Compressed" if remaining is Reversed else "Reversed"
    assert missing in str(find_unreadable("a", snapshot.entries["a"]))
    assert missing in str(find_unreadable_result(snapshot.results[DIGEST]))
    assert strip_labels(snapshot.entries["a"]) == (500, JSON)


async def test_a_decoder_that_crashes_fails_only_its_key() -> None:
    """The reason names the wrapper, also through another wrapper."""
    inner = MemoryStore()
    store = Reversed(Compressed(inner))
    await commit_entries(store, {"good": ENTRY})
    await commit_entries(inner, {"bad": Entry(version(1), b"damaged", f"@Compressed:1 {JSON}")})
    bad, good = await store.get(["bad", "good"])
    assert good == ENTRY
    assert bad is not None
    assert "Compressed raised" in str(find_unreadable("bad", bad))


def _fail(_: object = None) -> None:
    raise SystemExit("no luck")


def _load(**hooks: Callable[[], object]) -> PluginRegistry:
    """Return the installed plugins, and one for each implementation of the hook."""
    modules = [(name, SimpleNamespace(kvcore_wrap_store=hookimpl(hook))) for name, hook in hooks.items()]
    return load_plugins(extra=modules)


@pytest.mark.parametrize("open_process", [open_node, open_worker])
async def test_nodes_and_workers_use_the_wrappers_in_order(open_process: Any) -> None:
    """The plugin that was registered last is the outermost. None of them counts as the provider of a store."""
    plugins = _load(a=lambda: Reversed, b=lambda: None, c=lambda: Compressed)
    async with open_process(resolve_mapping(plugins, {"profile": "memory"}), plugins) as process:
        assert list(map(type, iter_wrappers(process.tiers["store"].backend))) == [Compressed, Reversed]
    listed = {plugin.name: plugin for plugin in plugins.listing()}
    assert listed["a"].backends == []
    assert listed["a"].hooks == ["kvcore_wrap_store"]
    assert [backend.name for backend in listed["store-memory"].backends] == ["memory"]


@pytest.mark.parametrize("open_process", [open_node, open_worker])
@pytest.mark.parametrize(
    "hook",
    [_fail, lambda: _fail, lambda: 1, lambda: lambda store: store, lambda unknown: Reversed, lambda: Compressed],
    ids=["hook fails", "function fails", "no function", "no wrapper", "invalid hook", "same name"],
)
async def test_a_broken_wrapper_stops_the_process(open_process: Any, hook: Callable[[], object]) -> None:
    """The bare store would get plain values."""
    plugins = _load(working=lambda: Compressed, broken=hook)
    with pytest.raises(PluginError, match="broken"):
        async with open_process(resolve_mapping(plugins, {"profile": "memory"}), plugins):
            pass


async def test_a_node_with_the_wrapper_of_the_guide_fails_only_a_damaged_value() -> None:
    """A read in the same call works, and a patch leaves the value as it is."""
    guide = (Path(__file__).parents[2] / "docs/extend/plugins.md").read_text(encoding="utf-8")
    module = ModuleType("kvcore_compression")
    exec(guide.partition("# kvcore_compression.py")[2].partition("```")[0], vars(module))  # noqa: S102 - our own text
    plugins = load_plugins(extra=[("compression", module)])
    async with open_node(resolve_mapping(plugins, {"profile": "memory"}), plugins) as node:
        (store,) = iter_wrappers(node.tiers["store"].backend)
        damaged = Entry(version(1), b"damaged", f"@zlib:1 {JSON}")
        await commit_entries(store, {"good": ENTRY})
        await commit_entries(store.inner, {"bad": damaged})
        bad, good = await node.service.read(["bad", "good"])
        patched = await node.service.patch([Patch("bad", increment=1), Patch("bad", ttl_s=1)])
        assert [type(result) for result in (bad, *patched)] == [UnreadableValueError] * 3
        assert unwrap(good).entry == ENTRY
        stored_bad, stored_good = await store.inner.get(["bad", "good"])
        assert stored_bad == damaged
        assert stored_good == Entry(ENTRY.version, zlib.compress(ENTRY.value or b""), f"@zlib:500 {JSON}")


@pytest.mark.parametrize(
    ("error", "is_damaged"), [(DamagedStoreError, True), (UnreadableValueError, False), (KeyError, False)]
)
def test_only_the_wrapper_can_say_that_a_value_is_lost(error, is_damaged):
    """After any other error, a node with other settings may still read the value."""

    class Failing(Compressed):
        def decode(self, key, data, media_type):
            raise error("it is corrupt")

    wrapper = Failing(MemoryStore())
    assert wrapper.decode_entry("key", wrapper.encode_entry("key", ENTRY)).is_damaged == is_damaged
