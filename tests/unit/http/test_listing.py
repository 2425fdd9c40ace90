"""Ranges, directions and folders of `GET /keys`."""

import asyncio
import itertools
from collections.abc import AsyncIterator, Iterable
from typing import Any

import httpx
import pytest
from hypothesis import strategies as st

from kvcore.backends.key_range import KeyRange
from kvcore.backends.store import ScanPage
from kvcore.http.routes import keys as keys_route
from kvcore.model import RESERVED_PREFIX, Entry, Mutation
from kvcore.node.prefixes import folders
from kvcore.node.prefixes.folders import FolderRequest, scan_folder
from kvcore.testing.samples import version
from kvcore.testing.waiting import for_all
from kvcore_store_memory import store as memory
from kvcore_store_memory.store import MemoryStore
from tests.unit.http.nodes import serve_node

LIVE, DELETED, EXPIRED = Entry(version(1), b"1"), Entry(version(1)), Entry(version(1), b"1", expires_at_ms=1)
MAX = "\U0010ffff"
ALPHABETS = ("/0a", "/\x01", "\ud7ff\ue000", f"a{MAX}")
Case = tuple[dict[str, Entry], dict[str, Any]]


@pytest.fixture
def anyio_backend() -> str:
    """Use real time, because Hypothesis runs in a thread."""
    return "asyncio"


class Lister:
    """A node that lists the entries of a test."""

    def __init__(self, client: httpx.AsyncClient) -> None:
        self.client = client
        self.store = MemoryStore()

    async def check(self, case: Case) -> None:
        """Compare all pages of a query with the model."""
        entries, query = case
        self.store = await build_store(entries)
        expected = list_model((key for key, entry in entries.items() if entry is LIVE), query)
        cursor: dict[str, str] = {}
        for _ in range(len(entries) + 1):
            page = (await self.client.get("/keys", params=query | cursor)).raise_for_status().json()
            assert ("prefixes" in page) == ("delimiter" in query)
            keys, prefixes = [item["key"] for item in page["data"]], page.get("prefixes", [])
            count = len(keys) + len(prefixes)
            assert count <= query["limit"]
            assert keys == [name for name, is_folder in expected[:count] if not is_folder]
            assert prefixes == [name for name, is_folder in expected[:count] if is_folder]
            del expected[:count]
            if page["cursor"] is None:
                assert expected == []
                return
            cursor = {"cursor": page["cursor"]}
        pytest.fail("the listing does not end")


@pytest.fixture
async def lister(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Lister]:
    """Yield a node with tiny scans and pages, so that they end at all kinds of places."""
    scan = MemoryStore.scan
    async with serve_node(limits__page_bytes="24") as (_, client):
        lister = Lister(client)
        monkeypatch.setattr(memory, "_MAX_SCAN_KEYS", 2)
        monkeypatch.setattr(MemoryStore, "scan", lambda _, key_range, limit: scan(lister.store, key_range, limit))
        yield lister


async def build_store(entries: dict[str, Entry]) -> MemoryStore:
    """Return a store with these entries."""
    store = MemoryStore()
    await store.apply([Mutation(key, entry) for key, entry in entries.items()])
    return store


def list_model(keys: Iterable[str], query: dict[str, Any]) -> list[tuple[str, bool]]:
    """Return the names in a listing, and whether each is a folder."""
    prefix, names = query.get("prefix", ""), set()
    for key in keys:
        if key.startswith(prefix) and key >= query.get("start", "") and ("end" not in query or key < query["end"]):
            delimiters = tuple(query[name] for name in ("delimiter", "other_delimiter") if name in query)
            heads = (key[len(prefix) : end] for end in range(len(key) + 1))
            folder = next((prefix + head for head in heads if head.endswith(delimiters)), None)
            names.add((folder or key, folder is not None))
    return sorted(names, key=lambda item: item[0].encode(), reverse=query["reverse"])


@st.composite
def cases(draw: st.DrawFn) -> Case:
    """Draw entries and a query from a few characters, so that they often meet."""
    alphabet = draw(st.sampled_from(ALPHABETS))
    keys, states = st.text(alphabet, min_size=1, max_size=4), st.sampled_from([LIVE, LIVE, DELETED, EXPIRED])
    options: dict[str, st.SearchStrategy[Any]] = {"prefix": st.text(alphabet, max_size=1), "start": keys, "end": keys}
    query = {name: draw(strategy) for name, strategy in options.items() if draw(st.booleans())}
    if delimiter := draw(st.text(alphabet, max_size=2)):
        query["delimiter"] = delimiter
        if other := draw(st.text(alphabet, max_size=2)):
            query["other_delimiter"] = other
    query |= {"limit": draw(st.integers(1, 5)), "reverse": draw(st.booleans())}
    valid_keys = keys.filter(lambda key: not key.startswith(RESERVED_PREFIX))
    return draw(st.dictionaries(valid_keys, states, min_size=6, max_size=20)), query


@pytest.mark.slow
async def test_any_listing_matches_the_model(lister: Lister) -> None:
    """The pages have each key and folder once and in order, for any keys and parameters."""
    await for_all(cases(), lister.check, examples=400)


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("options", [{}, {"delimiter": "/"}, {"delimiter": "/", "start": "a/2", "end": "f/2"}])
async def test_a_page_ends_early_if_its_values_are_slow(
    options: dict[str, str], reverse: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each page then has one value here. Together, the pages still have each key and folder once, and in order."""
    monkeypatch.setattr(keys_route, "MAX_PAGE_S", -1.0)
    monkeypatch.setattr(keys_route, "_PART_BYTES", 1)
    entries = dict.fromkeys(["a/1", "a/2", "b", "c/1", "c0", "d", "e/1", "f/1", "f/2"], LIVE)
    query: dict[str, Any] = {"values": True, "reverse": reverse, "limit": 100, **options}

    async with serve_node() as (_, client):
        for key in entries:
            (await client.put("/kv", json={"data": {"key": key, "value": 1}})).raise_for_status()

        assert len((await client.get("/keys", params=query)).json()["data"]) == 1
        await Lister(client).check((entries, query))


async def test_folders_end_at_the_right_key(lister: Lister) -> None:
    """Folders keep their neighbours, need a live key, and stay within the prefix that the token was checked for."""
    examples: list[Case] = [
        (dict.fromkeys(["a", "a/", f"a/{MAX}x", "a0"], LIVE), {}),
        ({"a/1": EXPIRED, "b/": DELETED, "b/\x01": LIVE, "c/1": DELETED}, {}),
        (dict.fromkeys(["\ud7ff", "\ud7ffa", "\ue000"], LIVE), {"delimiter": "\ud7ff"}),
        (dict.fromkeys([f"a{MAX}a", "b", MAX, MAX * 2], LIVE), {"delimiter": MAX}),
        (dict.fromkeys(["a/1", "b/1/1", "b/2", "b0"], LIVE), {"prefix": "b/", "start": "a", "end": "z"}),
        (dict.fromkeys(["a/1:1", "a:1/1", "a:2", "b"], LIVE), {"other_delimiter": ":"}),
        (dict.fromkeys(["a/", "a/b", "a/c"], LIVE), {"other_delimiter": "a/b"}),
    ]
    for (entries, query), reverse in itertools.product(examples, (False, True)):
        await lister.check((entries, {"delimiter": "/", "limit": 1, "reverse": reverse} | query))


async def test_a_cursor_belongs_to_its_parameters(lister: Lister) -> None:
    """A cursor is refused with another range, direction or delimiter. Without these, it keeps its format."""
    lister.store = await build_store(dict.fromkeys("abc", LIVE))
    queries = ["prefix=", "start=a", "end=z", "reverse=true", "delimiter=/", "delimiter=z", "other_delimiter=z"]
    cursors = {query: (await lister.client.get(f"/keys?limit=1&{query}")).json()["cursor"] for query in queries}
    assert cursors["prefix="] == "3dnEB2f5YQ"
    for origin, query in itertools.product(queries, repeat=2):
        response = await lister.client.get(f"/keys?{query}&cursor={cursors[origin]}")
        assert response.status_code == (200 if query == origin else 400)


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize(
    ("sizes", "separator", "expected"),
    [
        pytest.param([1] * 200, ":", [1, 8, 64, 28], id="no folders"),
        pytest.param([1] * 200, "/", [1, 8, 64, 28], id="folders of one key"),
        pytest.param([2] * 200, "/", [1, 8, 32, 128, 32], id="folders of two keys"),
        pytest.param([20] * 5, "/", [1, 8, 8, 8, 8], id="large folders"),
        pytest.param([20] * 5, "/" * 500, [1, 2, 2, 2, 2], id="large folders of long keys"),
        pytest.param([1] * 9 + [99, 99] + [1] * 9, "/", [1, 8, 64, 8, 8, 64], id="mixed folders"),
    ],
)
async def test_scans_grow_while_they_find_many_names(
    sizes: list[int], separator: str, expected: list[int], reverse: bool
) -> None:
    """Small folders share a scan, a large folder costs few keys, and other tasks run in between."""
    keys = [f"{folder:03}{separator}{number}" for folder, size in enumerate(sizes) for number in range(size)]
    store = await build_store(dict.fromkeys(keys, LIVE))
    limits: list[int] = []

    async def scan(key_range: KeyRange, limit: int) -> ScanPage:
        limits.append(limit)
        return await store.scan(key_range, limit)

    other_task = asyncio.create_task(asyncio.sleep(0))
    key_range = KeyRange(min(keys), f"{max(keys)}0", reverse)
    await scan_folder(scan, FolderRequest(prefix="", delimiters=["/"], key_range=key_range, limit=100, max_bytes=9999))
    assert limits == expected
    assert other_task.done()


async def test_a_page_of_folders_is_limited_in_bytes_and_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Values count unless they are in a folder, and a page that is out of time says where to continue."""
    store = await build_store(dict.fromkeys(["a/1", "b", "c"], Entry(version(1), bytes(60))))
    request = FolderRequest(prefix="", delimiters=["/"], limit=100, max_bytes=100, with_values=True)
    assert (await scan_folder(store.scan, request)).rest == KeyRange().after("b")
    monkeypatch.setattr(folders, "MAX_PAGE_S", -1.0)
    assert (await scan_folder(store.scan, request)).rest == KeyRange("a0")
