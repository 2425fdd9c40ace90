"""An erasure removes the values of its keys from saved results, and a retry is still not applied again."""

from collections.abc import AsyncIterator
from typing import Any

import pytest

from kvcore.backends.operations import Get, Patch, Write
from kvcore.backends.wrapper import unreadable_result
from kvcore.errors import ConditionFailedError, UnavailableError, WrongTypeError
from kvcore.model import Entry
from kvcore.node.commits.result_format import erase_from_result
from kvcore.node.history import erasure
from kvcore_store_memory import store as memory_store
from tests.unit.http.test_history import Api, open_api

SECRET = b'"SECRET"'
LONG = "u/" + "ü" * 100


@pytest.fixture
async def api(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Api]:
    """A node whose erasures take one request for each saved result."""
    monkeypatch.setattr(erasure, "_REQUEST_S", -1)
    monkeypatch.setattr(memory_store, "_EDITED_RESULTS", 1)
    async with open_api() as opened:
        yield opened


async def erase(api: Api, **arguments: str) -> bytes:
    """Erase, and return the data of all saved results."""
    await api.pages("DELETE", "/admin/history", **arguments)
    return b"".join(api.store._results.values())


@pytest.mark.parametrize("change", [{"merge": {"phone": "SECRET"}}, {"increment": 555_0100}], ids=["merge", "counter"])
async def test_a_retry_of_a_patch_gets_no_erased_value_and_changes_nothing(api: Api, change: dict[str, Any]) -> None:
    """Another request with the same idempotency key is still refused."""

    async def patch(key: str) -> Any:
        headers = {"Authorization": "Bearer ada", "Idempotency-Key": "once"}
        return await api.client.patch("/kv", headers=headers, json={"data": {"key": key, **change}})

    first = (await patch("u/1/a")).json()["data"]
    await api.delete("u/1/", undo="false")
    saved = await erase(api, prefix="u/1/")
    assert not any(text in saved for text in (b"SECRET", b"5550100", b"u/1/"))

    assert (await patch("u/1/a")).json()["data"] == {"key": "u/1/a", "version": first["version"], "value_gone": True}
    assert await api.values() == {}
    assert (await patch("u/1/b")).status_code == 422


@pytest.mark.parametrize(
    ("erased", "gone"),
    [
        ({"key": "u/1"}, ["u/1"]),
        ({"prefix": "u/1"}, ["u/1", "u/10"]),
        ({"prefix": "u/100"}, []),
        ({"key": LONG}, [LONG]),
        ({"prefix": LONG[:-1]}, [LONG]),
        ({"prefix": ""}, ["u/1", "u/10", LONG, "v"]),
    ],
)
async def test_the_values_of_other_keys_stay(api: Api, erased: dict[str, str], gone: list[str]) -> None:
    """They stay in the same result, and in the results of other requests."""
    keys = ["u/1", "u/10", LONG, "v"]
    await api.put(*keys, value=SECRET)
    requests = {key.encode(): [Get(key)] for key in keys} | {b"all": [*map(Get, keys), *map(Write, keys)]}
    first = {name: await api.service.transact(requests[name], idempotency_key=name) for name in requests}

    assert (await erase(api, **erased)).count(SECRET) == 2 * (len(keys) - len(gone))
    for name, operations in requests.items():
        expected = [
            Entry(entry.version) if entry and operation.key in gone else entry
            for operation, entry in zip(operations, first[name], strict=True)
        ]
        assert await api.service.transact(operations, idempotency_key=name) == expected


async def test_a_compressed_result_gives_up_its_values(api: Api) -> None:
    """Its many keys have only short heads."""
    operations = [Patch(f"{'uv'[number % 2]}/{number}", increment=7) for number in range(200)]
    await api.service.transact(operations, idempotency_key=b"once")
    await erase(api, prefix="u/")
    retry = await api.service.transact(operations, idempotency_key=b"once")
    assert [entry and entry.value for entry in retry] == [None, b"7"] * 100


@pytest.mark.parametrize(
    ("stored", "error_type"),
    [(Write("u/1", b"5550100"), ConditionFailedError), (Write("u/1", b"", "text/5550100"), WrongTypeError)],
)
async def test_an_error_loses_the_message_that_quotes_the_key(
    api: Api, stored: Write, error_type: type[Exception]
) -> None:
    """A retry fails as the first attempt did, although it would succeed now."""
    operations = [Patch("u/1", increment=1, maximum=10)]
    await api.service.write([stored], ack="stored")
    with pytest.raises(error_type, match="555010"):
        await api.service.transact(operations, idempotency_key=b"once")
    await api.service.write([Write("u/1")], ack="stored")

    assert b"555010" in await erase(api, prefix="v/")
    assert b"555010" not in await erase(api, key="u/1")
    with pytest.raises(error_type, match="an erasure has removed the details"):
        await api.service.transact(operations, idempotency_key=b"once")


@pytest.mark.parametrize("data", [unreadable_result("SECRET"), b"damaged: SECRET"])
async def test_a_damaged_result_is_replaced_and_still_stops_a_retry(api: Api, data: bytes) -> None:
    """Nothing shows which keys it belongs to."""
    operations = [Patch("n", increment=1)]
    await api.service.transact(operations, idempotency_key=b"once")
    api.store._results = dict.fromkeys(api.store._results, data)

    assert b"SECRET" not in await erase(api, prefix="u/")
    with pytest.raises(UnavailableError, match="cannot be read"):
        await api.service.transact(operations, idempotency_key=b"once")
    assert await api.values() == {"n": b"1"}


async def test_a_result_that_needs_another_wrapper_stays_and_fails_the_erasure(api: Api) -> None:
    """Other nodes may read it, and it may have a value that should be erased."""
    await api.service.transact([Patch("n", increment=1)], idempotency_key=b"once")
    api.store._results = dict.fromkeys(api.store._results, b"\0wrappedother SECRET")

    problem = (await api.send("DELETE", "/admin/history", prefix="u/")).json()
    assert problem["type"] == "/problems/unreadable-value"
    assert "the store wrapper 'other'" in problem["detail"]
    assert list(api.store._results.values()) == [b"\0wrappedother SECRET"]


async def test_a_retry_of_a_deletion_still_finds_its_id(api: Api) -> None:
    """That result has another format."""
    await api.put("v/1")
    first = await api.delete("v/", headers={"Idempotency-Key": "once"})
    await erase(api, prefix="u/")
    assert await api.delete("v/", headers={"Idempotency-Key": "once"}) == first


def test_every_erasure_removes_the_values_of_an_earlier_release() -> None:
    """Such a result does not say which keys it belongs to."""
    entry = "94c40c019b76daa80000011a2b3c4dc406534543524554cf000001a3185c5000c0"
    saved = bytes.fromhex(f"a7ffd09ea3e6c0d9940091{entry}00c400")
    assert b"SECRET" in saved
    assert b"SECRET" not in (erase_from_result(saved, "any", is_prefix=False) or saved)
