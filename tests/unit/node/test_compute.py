"""Transactions that compute their writes."""

from collections.abc import AsyncIterator, Callable

import pytest

from kvcore.config import resolve_mapping
from kvcore.node.runtime import open_node
from kvcore.plugin import ABSENT, Draft, Get, RequestError, Service, TransactionRequest, Write, unwrap
from kvcore.registry import load_plugins


@pytest.fixture
async def service() -> AsyncIterator[Service]:
    """Provide the service of a node with a queue."""
    plugins = load_plugins()
    async with open_node(resolve_mapping(plugins, {"profile": "memory"}), plugins) as node:
        yield node.service


def double(draft: Draft) -> None:
    """Double the key `a`, which counts as 1 if it does not exist."""
    entry = draft.get("a")
    draft.write(Write("a", b"%d" % (2 * int((entry and entry.value) or 1))))


async def test_each_function_sees_all_earlier_writes(service: Service) -> None:
    """That includes an accepted write, and the transactions of the same group."""
    await service.write([Write("a", b"3")], ack="accepted")
    await service.transact_many([TransactionRequest([Get("a")], compute=double)] * 4)

    entry = unwrap((await service.read(["a"]))[0]).entry
    assert entry is not None
    assert entry.value == b"48"


async def test_a_value_that_was_not_loaded_cannot_be_written_back(service: Service) -> None:
    """That would empty the key."""
    await service.write([Write("a", b"3")])

    def renew(draft: Draft) -> None:
        entry = draft.get("a")
        draft.write(Write("a", entry.value if entry else None, ttl_s=9))

    (result,) = await service.transact_many([TransactionRequest([Get("a", needs_value=False)], compute=renew)])
    assert "not loaded" in str(result)


@pytest.mark.parametrize(
    ("mistake", "idempotency_key"),
    [
        (lambda draft: draft.get("b"), b""),
        (lambda draft: draft.write(Write("b", b"1")), b""),
        (lambda draft: draft.write(Write("a", b"1", condition=ABSENT)), b""),
        (lambda draft: draft.write(Write("a", bytes(2 << 20))), b""),
        (lambda _: int("tea"), b""),
        (double, b"retry"),
    ],
)
async def test_a_mistake_cancels_the_transaction(
    service: Service, mistake: Callable[[Draft], object], idempotency_key: bytes
) -> None:
    """The earlier writes of the function are dropped."""

    def compute(draft: Draft) -> None:
        double(draft)
        mistake(draft)

    (result,) = await service.transact_many([TransactionRequest([Get("a")], idempotency_key, compute=compute)])
    assert isinstance(result, RequestError)
    assert await service.transact([Get("a"), Get("b")]) == [None, None]
