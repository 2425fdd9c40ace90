"""Databases to damage, and nodes on them."""

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import httpx

from kvcore.model import Entry, Mutation, version_at
from kvcore.node.runtime import run_plugins
from kvcore.registry import load_plugins
from kvcore.testing import eventually
from kvcore_store_sqlite import SqliteSettings
from kvcore_store_sqlite.store import open_sqlite
from tests.unit.http.nodes import serve_node

PAGE_BYTES = 4096
VERSION = version_at(1 << 40)
SHOP = {f"shop/{number:03}": Entry(VERSION, b"value %03d" % number, "text/plain") for number in range(300)}


async def write(path: Path, entries: Mapping[str, Entry] = SHOP) -> None:
    """Write entries to a database, and close it."""
    async with open_sqlite(SqliteSettings(path=str(path))) as store:
        await store.apply([Mutation(key, entry) for key, entry in entries.items()])


def replace_bytes(path: Path, old: bytes, new: bytes) -> None:
    """Change some bytes, wherever the file has them."""
    content = path.read_bytes()
    assert old in content
    path.write_bytes(content.replace(old, new))


def zero_page(path: Path, text: bytes) -> None:
    """Fill the first page that has this text with zeros."""
    content = path.read_bytes()
    start = content.index(text) // PAGE_BYTES * PAGE_BYTES
    path.write_bytes(content[:start] + bytes(PAGE_BYTES) + content[start + PAGE_BYTES :])


def rename_in_index(path: Path, old: bytes, new: bytes) -> None:
    """Change a name only in the index for listings, whose records have a single column."""
    header = bytes([2, 13 + 2 * len(old)])
    replace_bytes(path, header + old, header + new)


@asynccontextmanager
async def serve_sqlite(path: Path, **settings: str) -> AsyncIterator[httpx.AsyncClient]:
    """Yield a client of a node in this process."""
    flags: dict[str, Any] = {"profile": "embedded", "store__sqlite__path": str(path), **settings}
    async with serve_node(**flags) as (node, client), run_plugins(node, load_plugins()):
        yield client


async def wait_for_health(client: httpx.AsyncClient, text: str) -> None:
    """Wait until `/health` contains a text."""

    async def has_text() -> bool:
        return text in (await client.get("/health")).text

    await eventually(has_text, what=f"/health says {text}", timeout_s=30)
