"""The fixture `kvcore_outage`. No test waits for a TTL or for the age of a copy."""

import asyncio
import re
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path

import httpx
import pytest

from deploy.servers.process import wait_until
from kvcore.client import AsyncClient, Client, Retries
from kvcore.errors import LockLostError, UnavailableError
from tests.support.tokens import hash_token, new_token

GUIDE = Path(__file__).parents[3] / "docs/use/embedding.md"
ONCE = Retries(tries=1)
TOKEN = new_token()


def test_the_guide_tests_an_outage(kvcore_client, kvcore_outage):
    """The example passes as it is written."""
    examples = re.findall(r"```python\n(.*?)```", GUIDE.read_text("utf-8"), re.DOTALL)
    [example] = [example for example in examples if "kvcore_outage" in example]
    exec(example, namespace := {})  # noqa: S102 - our own documentation
    namespace["test_a_lock_is_lost"](kvcore_client, kvcore_outage)


class TestWithTokens:
    """The node needs the application's token."""

    @pytest.fixture
    def kvcore_config(self, tmp_path):
        file = tmp_path / "tokens.toml"
        file.write_text(f'[[tokens]]\nname = "app"\nsha256 = "{hash_token(TOKEN).hex()}"\nscopes = ["read", "write"]\n')
        return {"auth": {"file": str(file)}}

    async def test_only_the_locks_that_would_not_outlast_it_are_lost(self, kvcore_url, kvcore_outage):
        """A lost lock is free afterwards, and its keys are gone."""
        client = AsyncClient(kvcore_url, token=TOKEN)
        async with client.lock("long", ttl_s=60, keys={"kept": 1}) as kept:
            with pytest.raises(LockLostError):  # noqa: PT012 - leaving the block raises
                async with client.lock("short", keys={"gone": 1}) as lost:
                    with kvcore_outage():
                        assert (lost.lost.is_set(), kept.lost.is_set()) == (True, False)
                        assert kept.remaining_s() <= 48 - 30
                    assert kept.remaining_s() > 40
                    assert list(await client.snapshot()) == ["kept", "long"]


async def test_copies_serve_values_only_for_their_stale_time(kvcore_url, kvcore_outage):
    """All are current again after the block, and calls with a fallback reach the node."""
    options = {"retries": ONCE, "cache_prefixes": ["flags/"]}
    with Client(kvcore_url, **options) as strict, Client(kvcore_url, stale_if_error_s=60, **options) as patient:
        strict.put("flags/a", 1)
        for client in (strict, patient):
            wait_until(lambda: client.get("flags/a") and client.near_cache_stats().hits, timeout_s=10, what="a hit")  # noqa: B023
        strict_mirror, patient_mirror = strict.mirror(type=int), patient.mirror(type=int, stale_if_error_s=60)
        async_mirror = await AsyncClient(kvcore_url).mirror(type=int)
        copies = (strict_mirror, async_mirror, patient_mirror)

        for elapsed_s, failing in ((30, (strict, *copies[:2])), (90, (strict, patient, *copies))):
            with kvcore_outage(elapsed_s):
                for reader in failing:
                    with pytest.raises(UnavailableError):
                        reader.get("flags/a")
                if elapsed_s < 60:
                    assert (patient.get("flags/a").is_stale, patient_mirror["flags/a"]) == (True, 1)
                with pytest.raises(UnavailableError):
                    patient.with_time_budget(1, has_fallback=True).put("flags/a", b"1" * 500_000)

            assert [copy["flags/a"] for copy in copies] == [1, 1, 1]
            assert patient.with_time_budget(10, has_fallback=True).put("flags/a", 1)
        await async_mirror.__aexit__()


def test_a_mirror_has_the_last_write_and_recovers_after_an_error(kvcore_client, kvcore_outage):
    """The error leaves the block."""
    with kvcore_client.mirror(type=int) as strict, kvcore_client.mirror(type=int, stale_if_error_s=60) as patient:
        for number in range(3):
            kvcore_client.put("a", number)
            with pytest.raises(UnavailableError), kvcore_outage(timedelta(seconds=10)):  # noqa: PT012 - two reads
                assert patient["a"] == number
                strict.copy()
            assert strict["a"] == number


def test_waiting_watchers_notice_it(kvcore_url, kvcore_outage, _kvcore_server):  # noqa: PT019 - its value is used
    """A long poll gets 503, and a stream ends."""
    cursor = httpx.get(f"{kvcore_url}/changes", trust_env=False).json()["cursor"]

    def watch(**headers):
        return httpx.get(f"{kvcore_url}/changes?wait=60&after={cursor}", headers=headers, trust_env=False, timeout=30)

    with ThreadPoolExecutor() as pool:
        poll, stream = pool.submit(watch), pool.submit(watch, accept="text/event-stream")
        wait_until(lambda: len(_kvcore_server._polls) == 2, timeout_s=10, what="both wait")
        with kvcore_outage():
            assert poll.result().status_code == 503
            assert stream.result().is_closed


def test_the_lock_of_another_thread_s_event_loop_is_woken(kvcore_url, kvcore_outage):
    """That is where the test client of a web framework runs the application."""
    held = []

    async def hold():
        async with AsyncClient(kvcore_url).lock("lock") as lock:
            held.append(lock)
            await asyncio.wait_for(lock.lost.wait(), 10)

    with ThreadPoolExecutor() as pool:
        holder = pool.submit(asyncio.run, hold())
        wait_until(lambda: held, timeout_s=10, what="the lock")
        with kvcore_outage():
            assert isinstance(holder.exception(4), LockLostError)
