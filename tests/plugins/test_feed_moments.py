"""Random transactions beside random watchers, on every store: each copy is a moment, and changes keep their order."""

import asyncio
import itertools
import math
import time
from contextlib import ExitStack
from dataclasses import dataclass
from random import Random

import pytest

from deploy.servers import PgBouncer
from kvcore.model import Entry, version_at
from kvcore.node.tuning import Tuning
from kvcore.system.secret import Secret
from kvcore.testing.samples import version
from kvcore.testing.store.fixtures import commit_entries
from kvcore.testing.waiting import now_ms
from kvcore_store_cockroach import PostgresSettings
from kvcore_store_cockroach.schema import migrate
from tests.plugins.store_cockroach.disguise import disguise_as_cockroachdb
from tests.support.encrypted_nodes import new_key
from tests.support.fixtures import required
from tests.unit.http.nodes import serve_node

LANES = "abc"
"""Each lane is a prefix with one writer, so its commits have a known order. Commits of different lanes overlap."""
PAGE_BYTES = 2000
slow = pytest.mark.slow


@dataclass
class Commit:
    """A transaction, and all keys of its lane after it."""

    writes: dict[str, Entry]
    state: dict[str, Entry]
    started_at: float
    returned_at: float = math.inf


class Model:
    """Writes to a store, and knows every state that the store has had."""

    def __init__(self, store) -> None:
        self.store = store
        self.lanes = {lane: [Commit({}, {}, -math.inf, -math.inf)] for lane in LANES}
        self.by_version: dict[str, Commit] = {}
        self.numbers = itertools.count(int(version_at(now_ms()), 16))

    async def write(self, lane: str, random: Random) -> None:
        """Commit a random transaction. The first key of a lane changes far more often than the others."""
        new_version = version(next(self.numbers))
        expires_at_ms = now_ms() + random.randrange(60)

        writes = {}
        for name in random.choices(range(8), weights=[6, *[1] * 7], k=random.randint(1, 4)):
            size_bytes = random.choices([1, PAGE_BYTES // 3, 2 * PAGE_BYTES], weights=[20, 3, 1])[0]
            value = b'"%b"' % new_version.ljust(size_bytes).encode()
            kinds = [
                Entry(new_version, value),
                Entry(new_version, value, expires_at_ms=expires_at_ms),
                Entry(new_version),
            ]
            writes[f"{lane}/{name}"] = random.choices(kinds, weights=[4, 1, 1])[0]

        commit = Commit(writes, self.lanes[lane][-1].state | writes, time.monotonic())
        self.lanes[lane].append(commit)
        self.by_version[new_version] = commit
        await commit_entries(self.store, writes)
        commit.returned_at = time.monotonic()

    def has_had(self, lane: str, copy: dict[str, Entry], *, since: float) -> bool:
        """Tell whether the copy equals a state of the lane that has all commits which returned before `since`."""
        commits = self.lanes[lane]
        first = max(index for index, commit in enumerate(commits) if commit.returned_at < since)
        at_ms = now_ms()

        def get_live(entries: dict[str, Entry]) -> dict[str, bytes | None]:
            return {key: entry.value for key, entry in entries.items() if key[0] == lane and entry.is_live(at_ms)}

        return any(get_live(commit.state) == get_live(copy) for commit in commits[first:])


async def watch(client, model: Model, writers: asyncio.Future, random: Random, query: dict) -> tuple[list[str], int]:
    """Follow the feed to its end. Return the broken promises, and how many copies were checked during the writes."""
    page = {"cursor": query["after"]}
    copy: dict[str, Entry] = {}
    newest_start = newest_logged_start = -math.inf
    violations = []
    checks = 0

    is_last = False
    while not is_last or page["more"]:
        await asyncio.sleep(random.choice([0, 0, 0, 0.03]))  # some watchers are slow
        is_last = writers.done()
        asked_at = time.monotonic()
        limit = random.choice([1, 3, 1000, 1000])
        response = await client.get("/changes", params=query | {"after": page["cursor"], "limit": limit})
        page = response.raise_for_status().json()

        for change in page["data"]:
            key = change["key"]
            commit = model.by_version[change["version"]]
            written = commit.writes[key]
            value = None if change["deleted"] else b'"%b"' % change["value"].encode()
            copy[key] = Entry(written.version, value, expires_at_ms=written.expires_at_ms)
            newest_start = max(newest_start, commit.started_at)

            is_listed = "_" in change["cursor"]
            is_expiry = change["deleted"] and written.value is not None
            if not (is_listed or is_expiry):
                if commit.returned_at < newest_logged_start:
                    violations.append(f"{key} came after a later commit")
                newest_logged_start = max(newest_logged_start, commit.started_at)

        if not page["more"]:
            checks += not is_last
            lanes = [lane for lane in LANES if lane.startswith(query["prefix"])]
            if not all(model.has_had(lane, copy, since=max(asked_at, newest_start)) for lane in lanes):
                violations.append("the store has never been like the copy")
    return violations, checks


@pytest.fixture(
    params=[
        "memory",
        "sqlite",
        *(pytest.param(name, marks=slow) for name in ("encrypted", "postgres", "pgbouncer", "cockroach dialect")),
    ]
)
def settings(request, tmp_path):
    """Yield the settings of a node on an empty store."""
    kind = request.param
    sqlite = {"store.backend": "sqlite", "store.sqlite.path": str(tmp_path / "kv.db")}
    keys_file = tmp_path / "encryption.keys"
    keys_file.write_text(new_key())
    encryption = {"plugins.store_encryption.keys_file": str(keys_file)}
    without_server = {"memory": {}, "sqlite": sqlite, "encrypted": sqlite | encryption}
    if kind in without_server:
        yield without_server[kind]
        return

    with ExitStack() as stack:
        server = request.getfixturevalue("database")
        if kind != "postgres" and server.kind != "postgresql":
            pytest.skip("this needs PostgreSQL")
        name = server.create_database()
        url = f"postgres://{server.user}:{server.password}@{server.hosts[0]}/{name}"
        if kind == "pgbouncer":
            url = stack.enter_context(required(lambda: PgBouncer(server, settings={"default_pool_size": 3}))).url(name)
        elif kind == "cockroach dialect":
            stack.enter_context(disguise_as_cockroachdb())
            server.execute(f"ALTER DATABASE {name} SET enable_seqscan = off")
            # PostgreSQL also reports conflicts between different keys on one page of an index.
            stack.enter_context(pytest.MonkeyPatch.context()).setattr("kvcore_store_cockroach.pool._MAX_ATTEMPTS", 100)

        with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
            runner.run(migrate(PostgresSettings(url=Secret(url))))
        yield {"store.backend": "postgres", "store.postgres.url": url}


@pytest.mark.parametrize(("seed", "commits"), [(0, 40), pytest.param(1, 400, marks=slow)])
async def test_each_copy_is_a_moment_and_changes_keep_their_order(settings, seed: int, commits: int) -> None:
    """The transactions have deletions, TTLs and values above a page. The watchers have random limits and pauses."""
    random = Random(seed)
    settings |= {"auth.mode": "none", "limits.page_bytes": str(PAGE_BYTES)}
    settings |= {"cache.backend": "none", "queue.backend": "none", "worker.in_node": "false"}

    async with serve_node(tuning=Tuning(purge_interval_s=0.05), **settings) as (node, client):
        model = Model(node.tiers["store"].backend)
        await model.store.ping()
        start = (await client.get("/changes")).json()["cursor"]

        async def write(lane: str, random: Random) -> None:
            for _ in range(commits):
                await model.write(lane, random)
                await asyncio.sleep(random.random() / 50)  # lets the watchers keep up

        writers = asyncio.gather(*(write(lane, Random(random.random())) for lane in LANES))
        queries = [
            {"prefix": prefix, "after": after, "values": True} for prefix in ("", "a") for after in (start, "beginning")
        ]
        results = await asyncio.gather(*(watch(client, model, writers, Random(random.random()), q) for q in queries))
        await writers

    assert [violation for violations, _ in results for violation in violations] == []
    assert sum(checks for _, checks in results) > 0
