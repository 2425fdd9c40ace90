"""Load the Unicode character database into a node, read all of it back, delete a block, and verify.

Every character that has a name becomes a record: about 140,000, with keys in every script. Start a node with
``./start.sh``, then::

    .venv/bin/python examples/unicode_names.py --url http://127.0.0.1:8000

The exit code is 0 only if the deleted block is gone and all other records are unchanged.
All operations are batched and share one client session, so reads always see earlier writes.
"""

import argparse
import asyncio
import sys
import time
import unicodedata
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Any, Final

from kvcore.client import AsyncClient, Delete, Get, Operation, Put, Result, Value
from kvcore.errors import KvcoreError

HIEROGLYPHS: Final = range(0x13000, 0x13430)
"""The block "Egyptian Hieroglyphs", which the example deletes."""

BATCH_SIZE: Final = 500
"""Operations in one request."""


# --- the records ------------------------------------------------------------------------------------------------------


def named_characters() -> list[str]:
    """Return every character with a name, in order. Surrogates and NUL have none, so each can be part of a key."""
    return [character for character in map(chr, range(sys.maxunicode + 1)) if unicodedata.name(character, None)]


def build_key(character: str) -> str:
    """Return the key of a character, such as "char/é"."""
    return f"char/{character}"


def build_record(character: str) -> dict[str, Any]:
    """Return what the database says about a character: the value to store."""
    return {
        "code_point": f"U+{ord(character):04X}",
        "name": unicodedata.name(character),
        "category": unicodedata.category(character),
        "bidirectional": unicodedata.bidirectional(character),
        "decomposition": unicodedata.decomposition(character),
        "numeric": unicodedata.numeric(character, None),
        "east_asian_width": unicodedata.east_asian_width(character),
    }


# --- the program ------------------------------------------------------------------------------------------------------


async def run_batches(
    client: AsyncClient, title: str, operations: Sequence[Operation], concurrency: int
) -> list[Result]:
    """Run operations in concurrent batches, print the throughput, and return the results in order.

    Raises:
        KvcoreError: an operation failed.
    """
    results: dict[int, list[Result]] = {}
    pending = enumerate(batches(operations))
    started_at = time.perf_counter()

    async def work() -> None:
        for index, batch in pending:  # all tasks share this iterator
            results[index] = await client.batch(batch)
            completed = sum(map(len, results.values()))
            if sys.stderr.isatty():
                print(f"{title} {completed:,} of {len(operations):,}", end="\r", file=sys.stderr, flush=True)

    async with asyncio.TaskGroup() as group:
        for _ in range(concurrency):
            group.create_task(work())
    elapsed_s = time.perf_counter() - started_at
    print(
        f"{title:<24} {len(operations):>8,} records {elapsed_s:8.1f} s {len(operations) / elapsed_s:10,.0f} /s",
        flush=True,
    )
    ordered_results = [result for index in sorted(results) for result in results[index]]
    for result in ordered_results:
        if isinstance(result, KvcoreError):
            raise result
    return ordered_results


def batches(operations: Sequence[Operation]) -> Iterator[list[Operation]]:
    """Split operations into batches."""
    iterator = iter(operations)
    while batch := list(islice(iterator, BATCH_SIZE)):
        yield batch


async def find_mismatches(
    client: AsyncClient, title: str, characters: Sequence[str], deleted: frozenset[str], concurrency: int
) -> list[str]:
    """Read the records of all characters and report mismatches."""
    results = await run_batches(client, title, [Get(build_key(character)) for character in characters], concurrency)
    mismatches = []
    for character, result in zip(characters, results, strict=True):
        expected = None if character in deleted else build_record(character)
        value = result.json() if isinstance(result, Value) else None
        if value != expected:
            mismatches.append(f"U+{ord(character):04X}: expected {expected}, found {value}")
    return mismatches


async def run(url: str, concurrency: int) -> int:
    """Load, read, delete and read again. Return the number of mismatches."""
    characters = named_characters()
    block = [character for character in characters if ord(character) in HIEROGLYPHS]
    writes = [Put(build_key(character), build_record(character)) for character in characters]
    deletes = [Delete(build_key(character)) for character in block]

    async with AsyncClient(url) as base_client:
        client = base_client.session(max_keys=len(characters))
        await run_batches(client, "written", writes, concurrency)
        mismatches = await find_mismatches(client, "read", characters, frozenset(), concurrency)
        await run_batches(client, "deleted", deletes, concurrency)
        mismatches += await find_mismatches(client, "read after deletion", characters, frozenset(block), concurrency)

    for mismatch in mismatches[:10]:
        print(mismatch, file=sys.stderr)
    print(f"{len(characters):,} characters, {len(block):,} of them deleted again, {len(mismatches):,} differences")
    return len(mismatches)


def main() -> int:
    """Read the arguments, run, and return the exit code."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--url", default="http://127.0.0.1:8000", help="URL of the node (http://127.0.0.1:8000)")
    parser.add_argument("--concurrency", type=int, default=4, help="number of concurrent batches (4)")
    arguments = parser.parse_args()
    try:
        return 1 if asyncio.run(run(arguments.url, arguments.concurrency)) else 0
    except* KvcoreError as errors:
        print(f"error: {errors.exceptions[0]}", file=sys.stderr)
    return 1


if __name__ == "__main__":
    sys.exit(main())
