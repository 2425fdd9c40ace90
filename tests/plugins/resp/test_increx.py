"""What `INCREX` does beyond the comparison with Redis."""

import httpx

from tests.plugins.resp.wire import Wire


def test_a_fraction_reaches_its_bound_exactly(redis: Wire, http: httpx.Client) -> None:
    """The sum is decimal, and the value is a JSON number."""
    redis("SET", "a", "0.1")
    assert redis("INCREX", "a", "BYFLOAT", "0.2", "UBOUND", "0.3") == [b"0.3", b"0.2"]
    assert http.get("/kv/redis/0/a").json() == 0.3


def test_a_limit_of_kvcore_changes_nothing(redis: Wire) -> None:
    """That holds even if only the added amount in the reply is too large."""
    redis("SET", "a", "-9e307")
    assert redis("INCREX", "a", "BYFLOAT", "1.8e308").startswith("-REFUSED")
    assert redis("INCREX", "a", "BYFLOAT", 1, "EX", 10**11).startswith("-REFUSED")
    assert redis("GET", "a") == b"-9e307"


def test_a_script_gets_floats_as_strings(redis: Wire) -> None:
    """No object of Python reaches Lua."""
    assert redis("EVAL", "return type(redis.call('INCREX', KEYS[1], 'BYFLOAT', 1)[1])", 1, "a") == b"string"
