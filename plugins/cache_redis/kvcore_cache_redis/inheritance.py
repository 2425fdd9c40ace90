"""How a new generation inherits the pins of earlier ones, and when it can vouch that it has all of them.

**Ancestors.** The slots of a generation have its name, so a new generation leaves the old pins where they are, and
lists the indexes of its *ancestors* in its own index. An ancestor's pin may be outdated, because the refresh that ended
it was not replicated. So no read sees it. A refresh ends it like any other pin, and the checks delete what is left once
the gap is closed. If a failover comes before that, the next generation inherits these ancestors too.

**A complete inheritance** has every acknowledged write that the store lacks. The state of the generation's gap says
whether that is certain: see `GapState`. After a failover of the database alone, Redis is the same server, and has lost
nothing. After a promotion, all this must hold (`lua/replicas.lua`):

1. *The server was a running replica of the previous master.* A restarted server has only its snapshot.
2. *Every process has waited for a replica* (`replicas`). A process that does not wait deletes the *canary* at each
   check. So the canary must have lived for some seconds.
3. *No other replica was ahead.* Sentinel chooses the replica with the highest offset, but only among those that it
   reaches, and after their `replica-priority`. A replica that was ahead needs a full sync to attach to the new master.
   So the other replicas must become its *followers*, which have attached without one. Until then, the gap is
   `unproven`. A replica needs no followers if the previous master has noted that it alone was in sync.

Limitation: that note can be outdated. It takes three faults to lose an update by that: two replicas lag in turn, the
master dies, and a lost worker holds a write that only the other replica has.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from enum import Enum

from redis.asyncio import Redis

from kvcore.plugin import CachePage, Entry
from kvcore_cache_redis.connection import Connector, close
from kvcore_cache_redis.errors import DRIVER_ERRORS
from kvcore_cache_redis.settings import Address


class GapState(Enum):
    """What a generation knows about its pins and about those of its ancestors. `lua/gap.lua` keeps it in the index.

    | state    | it begins when                                          | nodes close the gap after waiting for      |
    | -------- | ------------------------------------------------------- | ------------------------------------------ |
    | unmarked | Redis loses the index, or begins a generation for which | (only the scripts see this state, because  |
    |          | neither of the next two rows holds                      | pinned.lua turns it into `lost`)           |
    | unproven | a promoted replica meets the conditions 1 and 2 above   | all workers, unless it becomes `complete`  |
    | complete | it meets condition 3 too                                | the inherited pins, and workers that reply |
    | lost     | pinned.lua finds no mark, or misses a pinned entry      | all workers                                |
    | closed   | a node closes the gap                                   | (the cache has all accepted writes)        |

    If only the database fails over, `closed` becomes `complete`, and an open gap keeps its state. A `complete` gap
    counts only while no ancestor is `lost`. A gap gets a new id with each change of state, and with each further loss.
    """

    LOST = b"lost"
    UNPROVEN = b"unproven"
    COMPLETE = b"complete"
    CLOSED = b"closed"


def merge_pages(pages: Sequence[CachePage], gap: str) -> CachePage:
    """Return one page with this gap, given the page of each ancestor."""
    # Beyond the end of an incomplete page, the merged page would lack keys.
    last_key = min((max(page.entries) for page in pages if page.more), default=None)

    entries: dict[str, Entry] = {}
    for page in pages:
        for key, entry in page.entries.items():
            is_newest = key not in entries or entries[key].version < entry.version
            if is_newest and (last_key is None or key <= last_key):
                entries[key] = entry

    return CachePage(dict(sorted(entries.items())), more=last_key is not None, gap=gap)


async def count_followers(master: Redis, connector: Connector) -> int:
    """Ask the replicas of a promoted master, and return how many have attached to it without a full sync.

    Like the master, such a replica keeps the previous replication id as `master_replid2`. A full sync clears that id.
    """

    async def is_follower(address: Address) -> bool:
        client = connector.client(address)
        try:
            info = await client.info("replication")
        except DRIVER_ERRORS:
            return False
        finally:
            await close(client)
        return all(info[name] == master_info[name] for name in ("master_replid", "master_replid2"))

    count = 0
    with suppress(*DRIVER_ERRORS):
        async with asyncio.timeout(2 * connector.timeout_s):
            master_info = await master.info("replication")
            for number in range(master_info["connected_slaves"]):
                replica = master_info[f"slave{number}"]
                count += await is_follower(Address(replica["ip"], replica["port"]))
    return count
