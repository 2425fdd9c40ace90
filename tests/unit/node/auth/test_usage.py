"""What the status and the log say about the use of each token."""

import asyncio
from functools import partial

import pytest

from kvcore.config.settings import LimitSettings
from kvcore.node.auth.rate_limit import RateLimit
from kvcore.node.auth.usage import TokenCounts, TokenUsage
from kvcore.node.metrics.families import Metrics
from kvcore.wire.cluster import MAX_BUSIEST_TOKENS


@pytest.fixture
async def usage(monkeypatch: pytest.MonkeyPatch) -> TokenUsage:
    """Return the usage of a node without a rate limit, in virtual time."""
    monkeypatch.setattr("kvcore.node.auth.usage.RateLimit", partial(RateLimit, clock=asyncio.get_running_loop().time))
    return TokenUsage(LimitSettings(), Metrics())


async def test_the_counts_cover_the_kept_intervals(usage: TokenUsage) -> None:
    """The current interval counts too."""
    for count in (100, 20, 3):
        usage.count_refusal("shop", "forbidden")
        usage.count_requests("shop", count)
        usage.begin_interval(keep=2)
    usage.count_requests("shop")

    assert usage.busiest() == {"shop": TokenCounts(requests=24, refusals=2)}
    assert not usage.has_rate_limit


async def test_a_flood_of_names_hides_no_busy_token(usage: TokenUsage) -> None:
    """An identity provider can issue any number of names, so the memory and the report must be bounded."""
    usage.count_requests("quiet")
    usage.count_requests("shop", 2)
    for number in range(5000):
        usage.count_requests(str(number))

    assert len(usage._current) <= 2000
    assert len(usage.busiest()) == MAX_BUSIEST_TOKENS
    assert next(iter(usage.busiest())) == "shop"


async def test_refusals_do_not_flood_the_log(usage: TokenUsage, caplog: pytest.LogCaptureFixture) -> None:
    """After a burst of 20 lines, the log gets one line a second."""
    for _ in range(2):
        for number in range(30):
            usage.count_refusal(str(number), "forbidden")
        await asyncio.sleep(1.1)

    assert [vars(record)["fields"]["token"] for record in caplog.records] == [str(number) for number in range(21)]


async def test_a_token_is_logged_once_a_minute(usage: TokenUsage, caplog: pytest.LogCaptureFixture) -> None:
    """The line says so."""
    for pause_s, line_count in ((0, 1), (59.5, 1), (1, 2)):
        await asyncio.sleep(pause_s)
        usage.count_refusal("shop", "forbidden")
        assert caplog.text.count("once a minute") == line_count
