"""How many requests are admitted: rates by token and by address, and requests in progress."""

from typing import Any

import pytest

from kvcore.backends.authenticator import ANONYMOUS, UNRESTRICTED, Grant
from kvcore.config import resolve
from kvcore.errors import OverloadedError, RateLimitedError, SettingsError
from kvcore.http.rate_limit import ClientAddressResolver, Limiter
from kvcore.node.auth import rate_limit
from kvcore.node.auth.rate_limit import RateLimit
from kvcore.node.auth.usage import TokenUsage
from kvcore.node.metrics.families import Metrics
from kvcore.registry import load_plugins
from tests.unit.http.protocol_harness import limit_hit_once


class Clock:
    """A clock that a test sets."""

    now = 1000.0

    def __call__(self) -> float:
        return self.now


def limiter(**limits: Any) -> tuple[Limiter, Metrics]:
    """Return a limiter with some limits set, and its metrics."""
    flags = {"profile": "memory"} | {f"limits.{name}": str(value) for name, value in limits.items()}
    metrics = Metrics()
    settings = resolve(load_plugins(), environment={}, flags=flags).settings
    return Limiter(settings, metrics, TokenUsage(settings.limits, metrics)), metrics


def scope(path: str = "/kv", client: str = "192.0.2.1", *forwarded: bytes) -> Any:
    """Return the parts of a request's scope that matter here."""
    headers = [(b"x-forwarded-for", value) for value in forwarded]
    return {"path": path, "client": (client, 1), "headers": headers}


@pytest.mark.parametrize("rate_per_s", [0.1, 3, 7, 1000])
def test_a_caller_that_waits_for_the_delay_is_allowed(rate_per_s: float) -> None:
    """After a pause `burst` calls are admitted at once, and then one after each returned delay, not before."""
    clock = Clock()
    rate = RateLimit(rate_per_s, 5, clock=clock)
    assert [rate.take("a") for _ in range(5)] == [0] * 5
    for _ in range(50):
        wait_s = rate.take("a")
        assert wait_s == pytest.approx(1 / rate_per_s)
        clock.now += wait_s * 0.9
        assert rate.take("a") > 0
        clock.now += wait_s * 0.1
        assert rate.take("a") == 0


def test_each_caller_has_its_own_bucket() -> None:
    """Refused calls cost nothing, and calls of others do not count."""
    rate = RateLimit(1, 1, clock=Clock())
    assert [rate.take(caller) for caller in "aaaba"] == [0, 1, 1, 0, 1]


@pytest.mark.parametrize(("rate_per_s", "burst"), [(0.5, 1), (1.9, 1), (20, 20)])
def test_the_default_burst_is_the_calls_of_one_second(rate_per_s: float, burst: int) -> None:
    """It is at least one call."""
    rate = RateLimit(rate_per_s, clock=Clock())
    assert [rate.take("a") > 0 for _ in range(burst + 1)] == [False] * burst + [True]


def test_idle_callers_are_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    """Memory is bounded: a full bucket is dropped, and with too many callers the least recent one."""
    monkeypatch.setattr(rate_limit, "_MAX_CALLERS", 100)
    clock = Clock()
    rate = RateLimit(1, 1, clock=clock)
    for number in range(1000):
        rate.take(str(number))
    assert len(rate._full_at) == 100
    assert [rate.take("0"), rate.take("999")] == [0, 1]
    clock.now += 2
    for number in range(200):
        rate.take(f"late {number}")
        clock.now += 1
    assert len(rate._full_at) <= 2


def test_a_busy_caller_is_not_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    """Many other callers do not refill its bucket."""
    monkeypatch.setattr(rate_limit, "_MAX_CALLERS", 10)
    rate = RateLimit(1, 100, clock=Clock())
    for number in range(100):
        assert rate.take("busy") == 0
        rate.take(str(number))
    assert rate.take("busy") > 0


@pytest.mark.parametrize(
    ("client", "forwarded", "caller"),
    [
        ("192.0.2.1", [], "192.0.2.1"),
        ("192.0.2.1", [b"198.51.100.7"], "192.0.2.1"),
        ("10.0.0.1", [], "10.0.0.1"),
        ("10.0.0.1", [b"198.51.100.7"], "198.51.100.7"),
        ("10.0.0.1", [b"203.0.113.9, 198.51.100.7"], "198.51.100.7"),
        ("10.0.0.1", [b"203.0.113.9, 198.51.100.7, 10.0.0.2"], "198.51.100.7"),
        ("10.0.0.1", [b"203.0.113.9", b"198.51.100.7"], "198.51.100.7"),
        ("10.0.0.1", [b"10.0.0.3,10.0.0.2"], "10.0.0.3"),
        ("10.0.0.1", [b"198.51.100.7:4711"], "198.51.100.7"),
        ("10.0.0.1", [b"198.51.100.7, nonsense"], "10.0.0.1"),
        ("10.0.0.1", [b""], "10.0.0.1"),
        ("10.0.0.1", [b"198.51.100.7" + b",10.0.0.2" * 50_000], "10.0.0.2"),
        ("10.0.0.1", [b"2001:db8:1:2:3:4:5:6"], "2001:db8:1:2::/64"),
        ("10.0.0.1", [b"[2001:db8:1:2::1]:4711"], "2001:db8:1:2::/64"),
        ("::ffff:10.0.0.1", [b"198.51.100.7"], "198.51.100.7"),
        ("2001:db8:1:2:3:4:5:6", [], "2001:db8:1:2::/64"),
        ("fe80::1%eth0", [], "fe80::/64"),
        ("fd00::1", [b"198.51.100.7"], "198.51.100.7"),
        ("", [], ""),
    ],
    ids=lambda value: str(value)[:50],
)
def test_the_caller_is_the_last_address_that_is_no_trusted_proxy(
    client: str, forwarded: list[bytes], caller: str
) -> None:
    """`X-Forwarded-For` is read from its end, and only from trusted proxies.

    An IPv6 network of 64 bits is one caller.
    """
    request = scope("/kv", client, *forwarded)
    assert ClientAddressResolver(("10.0.0.0/8", "fd00::/8")).caller(request) == caller
    assert ClientAddressResolver().caller(request) == ClientAddressResolver().caller(
        scope("/kv", client)
    )  # by default no proxy is trusted


def test_a_caller_is_short_whatever_the_server_reports() -> None:
    """The rate limit keeps each caller, and uvicorn can take the address from a header without checking it."""
    assert ClientAddressResolver().caller(scope("/kv", "z" * 50_000)) == "z" * 64


def test_an_invalid_trusted_proxy_is_refused() -> None:
    """The error names the setting and the value."""
    with pytest.raises(SettingsError, match=r"http\.trusted_proxies.*10\.0\.0\.0/99"):
        resolve(load_plugins(), environment={}, flags={"profile": "memory", "http.trusted_proxies": '["10.0.0.0/99"]'})


def test_an_address_beyond_its_rate_is_refused() -> None:
    """The refusal tells how long to wait and is counted. Other addresses are admitted."""
    limits, metrics = limiter(address_rate_per_s=0.01, address_burst=2)
    limits.check_address(scope())
    limits.check_address(scope())
    with pytest.raises(RateLimitedError) as exc_info:
        limits.check_address(scope())
    assert exc_info.value.retry_after_s == pytest.approx(100, abs=30)
    assert exc_info.value.outcome == "not-applied"
    assert limit_hit_once(metrics, "address-rate")
    limits.check_address(scope(client="192.0.2.2"))


def test_a_token_beyond_its_rate_is_refused() -> None:
    """Other tokens are admitted, and so are requests without a token, which are not one caller."""
    limits, metrics = limiter(token_rate_per_s=0.01)
    limits.check_token_rate(Grant("one", frozenset()))
    with pytest.raises(RateLimitedError):
        limits.check_token_rate(Grant("one", frozenset()))
    assert limit_hit_once(metrics, "token-rate")
    for grant in (Grant("another", frozenset()), UNRESTRICTED, UNRESTRICTED, ANONYMOUS, ANONYMOUS):
        limits.check_token_rate(grant)


def test_too_many_requests_in_progress_are_refused() -> None:
    """The refusal says that nothing was done. Load balancers always get a response: a busy node is not a dead one."""
    limits, metrics = limiter(concurrent_requests=2, address_rate_per_s=0.01)
    limits.check_concurrency("/kv", 2)
    with pytest.raises(OverloadedError) as exc_info:
        limits.check_concurrency("/kv", 3)
    assert exc_info.value.outcome == "not-applied"
    assert limit_hit_once(metrics, "concurrent-requests")
    for path in ("/health/live", "/health/ready", "/health/live"):
        limits.check_concurrency(path, 9)
        limits.check_address(scope(path))
