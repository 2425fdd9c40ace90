"""The TTL of accepted entries follows from the other settings."""

import itertools

from kvcore.config.settings import CacheSettings
from kvcore.model import ZERO, Entry
from kvcore.node.cache.ttl_policy import TtlPolicy
from tests.support.fake_cluster import make_settings

DAY_S = 86_400


def test_the_defaults_are_an_hour_and_a_day() -> None:
    """A key that was never written is remembered for half a minute."""
    policy = TtlPolicy(make_settings(), rng=lambda: 0.0)
    assert policy.entry_ms(Entry(ZERO)) == 30_000
    assert policy.entry_ms(None) == 3_600_000
    assert policy.accepted_ms == 86_400_000


def test_accepted_entries_outlive_all_others() -> None:
    """This holds with the highest jitter, whatever the TTLs are."""
    for ttl_s, missing_ttl_s in itertools.product([1, DAY_S, 30 * DAY_S], repeat=2):
        cache = CacheSettings(backend="fake", ttl_s=ttl_s, missing_ttl_s=missing_ttl_s)
        policy = TtlPolicy(make_settings(cache=cache), rng=lambda: 1.0)
        assert max(policy.entry_ms(None), policy.entry_ms(Entry(ZERO))) < policy.accepted_ms
