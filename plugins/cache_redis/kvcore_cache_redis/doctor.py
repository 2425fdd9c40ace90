"""Examines the Redis servers and Sentinels for `kvctl doctor`."""

import asyncio
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any, Final, Literal

from redis import exceptions
from redis.asyncio import Redis

from kvcore.plugin import Diagnosis, Finding, IdentityTracker, SettingsError
from kvcore_cache_redis.connection import Connector, close
from kvcore_cache_redis.errors import DRIVER_ERRORS, describe, explain, is_forbidden
from kvcore_cache_redis.master import allows_wait, check_commands, read_saved_identity
from kvcore_cache_redis.replica_delays import measure_delays_ms
from kvcore_cache_redis.replicas import WAIT_TIMEOUT_MS
from kvcore_cache_redis.settings import Address, RedisSettings

_Info = Mapping[str, Any]
_MIN_BACKLOG_BYTES: Final = 8_000_000
_MAX_REPLICA_DELAY_MS: Final = 10
_LOSES_PINS: Final = "makes requests wait for the workers, and up to 3 minutes for a lost one"


class _Examination:
    """The findings about one server or Sentinel.

    Attributes:
        remarks: What it lacks, although that is no fault. They are shown if there are no findings.
        ahead_ms: How far its clock is ahead of this machine's.
        master: The master that a Sentinel names.
        replicas: The replicas that a Sentinel knows.
    """

    def __init__(self, subject: str) -> None:
        self.subject = subject
        self.findings: list[Finding] = []
        self.remarks: list[str] = []
        self.ahead_ms: int | None = None
        self.master: Address | None = None
        self.replicas: Sequence[Address] = ()

    def add(self, level: Literal["ok", "warning", "error"], summary: str, evidence: object, remedy: str = "") -> None:
        """Add a finding."""
        finding = Finding(level=level, subject=self.subject, summary=summary, evidence=str(evidence), remedy=remedy)
        self.findings.append(finding)


_Check = Callable[[_Examination, Redis, _Info, RedisSettings], Awaitable[None]]


async def diagnose(settings: RedisSettings) -> Diagnosis:
    """Examine all Sentinels, the master, and the replicas that the Sentinels know."""
    try:
        server_connector = Connector(settings)
        sentinel_connector = Connector(settings, to_sentinels=True)
    except SettingsError as error:
        remedy = "correct the settings in [cache.redis]"
        return Diagnosis(findings=[Finding(level="error", subject="settings", summary=str(error), remedy=remedy)])

    examinations, masters = await _find_masters(sentinel_connector, settings)
    replicas = {replica for examination in examinations for replica in examination.replicas} - masters
    if settings.parsed_url is None:
        examinations.append(_compare_sentinels(examinations, settings))

    examinations += await asyncio.gather(
        *(_examine("Redis", address, server_connector, settings, _check_master) for address in sorted(masters)),
        *(_examine("Redis", address, server_connector, settings, _check_replica) for address in sorted(replicas)),
        *(_examine_replication(address, server_connector, settings) for address in sorted(masters)),
    )

    return Diagnosis(
        findings=[finding for examination in examinations for finding in examination.findings],
        ahead_ms={
            examination.subject: examination.ahead_ms
            for examination in examinations
            if examination.ahead_ms is not None
        },
    )


@asynccontextmanager
async def inspect(settings: RedisSettings, tracker: IdentityTracker) -> AsyncIterator[None]:
    """Pass the identity that the master has saved for the store to `tracker`: see `BackendFactory.inspect`."""

    async def compare(examination: _Examination, client: Redis, info: _Info, settings: RedisSettings) -> None:
        saved = tracker.newest and await read_saved_identity(client, settings.namespace, tracker.newest.id)
        if saved:
            tracker.observe(saved)

    _, masters = await _find_masters(Connector(settings, to_sentinels=True), settings)
    for address in masters:
        await _examine("Redis", address, Connector(settings), settings, compare)
    yield


async def _find_masters(connector: Connector, settings: RedisSettings) -> tuple[list[_Examination], set[Address]]:
    """Examine the Sentinels. Also return the server of the URL, or else the masters that the Sentinels name."""
    examinations = await asyncio.gather(
        *(
            _examine("Sentinel", address, connector, settings, _check_sentinel)
            for address in settings.sentinel_addresses
        )
    )
    if settings.parsed_url is not None:
        return examinations, {settings.parsed_url.address}
    return examinations, {examination.master for examination in examinations if examination.master is not None}


async def _examine(
    kind: str, address: Address, connector: Connector, settings: RedisSettings, check: _Check
) -> _Examination:
    """Ask a server for INFO, and let `check` add findings. A server that does not reply is an error."""
    examination = _Examination(f"{kind} {address}")
    client = connector.client(address)

    try:
        async with asyncio.timeout(3 * connector.timeout_s):
            before_s = time.time()
            info = await _fetch_info(client)
            local_ms = (before_s + time.time()) / 2 * 1000  # the middle of the round trip
            if "server_time_usec" in info:
                examination.ahead_ms = round(info["server_time_usec"] / 1000 - local_ms)

            await check(examination, client, info, settings)

        if not examination.findings:
            state = "it works; its settings were not checked, because it forbids INFO"
            if info:
                state = f"{info.get('role', 'Sentinel')}, version {info.get('redis_version')}"
            examination.add("ok", "; ".join([state, *examination.remarks]), "")
    except DRIVER_ERRORS as error:
        explanation, remedy = explain(error)
        examination.add("error", explanation, describe(error), remedy)
    finally:
        await close(client)

    return examination


async def _fetch_info(client: Redis) -> _Info:
    try:
        return await client.info()
    except exceptions.ResponseError as error:
        if not is_forbidden(error):
            raise
        return {}


async def _check_sentinel(examination: _Examination, client: Redis, info: _Info, settings: RedisSettings) -> None:
    name = settings.master_name
    if info.get("redis_mode", "sentinel") != "sentinel":
        remedy = "set cache.redis.sentinels to the Sentinels (port 26379 by default), not to the servers"
        examination.add("error", "it is not a Sentinel", f"redis_mode {info.get('redis_mode')}", remedy)
        return

    masters: Any = await client.sentinel_masters()
    if name not in masters:
        remedy = "set cache.redis.master_name to the name in `sentinel monitor <name> ...`"
        examination.add("error", f"it does not know a master {name!r}", f"it knows: {', '.join(masters)}", remedy)
        return

    state = masters[name]
    examination.master = Address(state["ip"], state["port"])
    examination.replicas = [Address(replica["ip"], replica["port"]) for replica in await client.sentinel_slaves(name)]

    if state["is_sdown"] or state["is_odown"]:
        remedy = "start the master, or find out why no replica replaces it"
        examination.add("error", "it considers the master down", f"flags {state['flags']}", remedy)

    others = state["num-other-sentinels"]
    if others + 1 != len(settings.sentinels):
        summary = f"it knows {others + 1} Sentinels, but {len(settings.sentinels)} are configured"
        remedy = "list all in cache.redis.sentinels; if one was removed, run `SENTINEL RESET *` on the others"
        examination.add("warning", summary, f"num-other-sentinels {others}", remedy)

    try:
        await client.sentinel_ckquorum(name)
    except exceptions.ResponseError as error:
        examination.add("error", "not enough Sentinels run for a failover", error, "start the missing Sentinels")


def _compare_sentinels(sentinels: Sequence[_Examination], settings: RedisSettings) -> _Examination:
    """Compare the replies of all Sentinels, and check that a failover is possible."""
    examination = _Examination(f"master {settings.master_name!r}")
    named_masters = [
        f"{sentinel.master} by {sentinel.subject}" for sentinel in sentinels if sentinel.master is not None
    ]
    if not named_masters:
        examination.add("error", "no Sentinel names it", "", "correct the errors of the Sentinels")
        return examination

    if len({sentinel.master for sentinel in sentinels} - {None}) > 1:
        remedy = "if this lasts longer than a failover, check that the Sentinels reach each other"
        examination.add("error", "the Sentinels name different servers", ", ".join(named_masters), remedy)

    if len(sentinels) < 3:
        remedy = "run three Sentinels, each on its own machine"
        summary = "no failover is possible while a Sentinel is down"
        examination.add("warning", summary, f"cache.redis.sentinels has {len(sentinels)}", remedy)

    if not any(sentinel.replicas for sentinel in sentinels):
        remedy = "start replicas with `replicaof`, and with the master's password as `masterauth`"
        examination.add("warning", "it has no replica that could replace it", "SENTINEL REPLICAS is empty", remedy)

    return examination


async def _check_master(examination: _Examination, client: Redis, info: _Info, settings: RedisSettings) -> None:
    _check_configuration(examination, info)
    if info.get("role", "master") != "master":
        remedy = "set cache.redis.url to the master, or use cache.redis.sentinels to find it"
        examination.add("error", "it is a replica", f"role {info.get('role')}", remedy)
        return

    await check_commands(client, settings.namespace)
    await _check_inheritance(examination, client, info, settings)
    if settings.sentinels and info.get("connected_slaves") == 0:
        remedy = "start the replicas; if they run, check that their `masterauth` is the master's password"
        examination.add("warning", "no replica is connected", "connected_slaves 0", remedy)

    # INFO has this field only if `min-replicas-to-write` is in effect. `info` is empty if INFO is forbidden.
    if settings.sentinels and info and "min_slaves_good_slaves" not in info:
        remedy = "set `min-replicas-to-write 1` and `min-replicas-max-lag 10`"
        examination.add("warning", "it would accept writes without any replica", "min-replicas-to-write 0", remedy)


async def _check_inheritance(examination: _Examination, client: Redis, info: _Info, settings: RedisSettings) -> None:
    """Say what the master lacks to hand its pins over to a replica."""
    allowed = {"INFO": bool(info), "WAIT": await allows_wait(client)}
    forbidden = [command for command, is_allowed in allowed.items() if not is_allowed]
    has_replicas = bool(settings.sentinels or info.get("connected_slaves"))

    # A replica that is further behind than this needs a full sync after a failover, and so proves nothing.
    backlog_bytes = info.get("repl_backlog_size", _MIN_BACKLOG_BYTES)
    if info.get("connected_slaves", 0) > 1 and backlog_bytes < _MIN_BACKLOG_BYTES:
        summary = f"its replication backlog is small, so a failover during large writes {_LOSES_PINS}"
        remedy = "set `repl-backlog-size 8mb` on every server"
        examination.add("warning", summary, f"repl-backlog-size {backlog_bytes}", remedy)

    if forbidden and has_replicas:
        summary = f"it forbids {' and '.join(forbidden)}, so a failover {_LOSES_PINS}"
        rules = " ".join(f"+{command.lower()}" for command in forbidden)
        examination.add("warning", summary, "", f"add the ACL rules `{rules}` to the user, and rename no such command")
    elif forbidden:
        examination.remarks.append(f"it forbids {' and '.join(forbidden)}, so a restart or a failover {_LOSES_PINS}")
    elif not has_replicas:
        examination.remarks.append(f"it has no replica, so a restart {_LOSES_PINS}")


async def _examine_replication(master: Address, connector: Connector, settings: RedisSettings) -> _Examination:
    """Name the replicas that slow the accepted writes down."""
    examination = _Examination(f"replicas of Redis {master}")
    delays_ms: Mapping[Address, float] = {}
    client = connector.client(master)
    try:
        with suppress(*DRIVER_ERRORS):  # the examination of the master reports these
            async with asyncio.timeout(3 * connector.timeout_s):
                delays_ms = await measure_delays_ms(client, f"{settings.namespace}.unused")
    finally:
        await close(client)

    remedy = "move it closer to the master, or remove it, because writes wait for it whatever its `replica-priority`"
    for replica, delay_ms in delays_ms.items():
        if delay_ms == math.inf:
            summary = f"{replica} does not acknowledge in time, so it delays accepted writes, or makes nodes store them"
            examination.add("warning", summary, f"over {WAIT_TIMEOUT_MS} ms", f"check that it runs; if so, {remedy}")
        elif delay_ms > _MAX_REPLICA_DELAY_MS:
            examination.add("warning", f"{replica} slows each accepted write", f"by about {delay_ms:.0f} ms", remedy)
    return examination


async def _check_replica(examination: _Examination, client: Redis, info: _Info, settings: RedisSettings) -> None:
    _check_configuration(examination, info)

    status = info.get("master_link_status", "up")
    if info.get("role") == "master":
        remedy = "wait until the Sentinels make it a replica; if this lasts, check that they reach it"
        examination.add("warning", "it considers itself a master", "role master", remedy)
    elif status != "up":
        remedy = "check that it reaches the master, and that its `masterauth` is the master's password"
        examination.add("warning", "it has no connection to the master", f"master_link_status {status}", remedy)


def _check_configuration(examination: _Examination, info: _Info) -> None:
    version = info.get("redis_version")
    if version and tuple(map(int, str(version).split(".")[:2])) < (6, 2):
        examination.add("error", "it is too old", f"redis_version {version}", "upgrade to Redis 6.2 or later")

    policy = info.get("maxmemory_policy")
    if info.get("maxmemory") == 0:
        remedy = "set `maxmemory`, such as `maxmemory 1gb`, and `maxmemory-policy volatile-ttl`"
        examination.add("warning", "it has no `maxmemory`: the cache can fill the whole machine", "maxmemory 0", remedy)
    elif policy not in (None, "volatile-ttl"):
        summary = "it may evict kvcore's bookkeeping before cached entries"
        if policy == "noeviction":
            summary = "it refuses new entries when its memory is full"
        elif str(policy).startswith("allkeys"):
            summary = "it may evict accepted writes before the store has them"
        examination.add("warning", summary, f"maxmemory-policy {policy}", "set `maxmemory-policy volatile-ttl`")
