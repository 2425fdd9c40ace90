"""Bounds in the patches of plugins, and in saved results."""

import msgspec
import pytest

from kvcore.backends.operations import Patch, TransactionRequest
from kvcore.errors import ConditionFailedError, RequestError
from kvcore.node.transactions.saved_results import decode_result
from tests.support.fake_cluster import FakeCluster


@pytest.mark.parametrize(
    ("patch", "cause"),
    [
        (Patch("a", ttl_s=1, minimum=0), "minimum needs increment"),
        (Patch("a", increment=1, maximum=2**63), "maximum must be a signed 64-bit integer"),
        (Patch("a", increment=1, minimum=1, maximum=0), "above the maximum"),
    ],
)
async def test_the_service_refuses_invalid_bounds(patch: Patch, cause: str) -> None:
    """A plugin's patch does not pass the checks of HTTP."""
    (result,) = await FakeCluster(with_queue=False).service.batch.transact_many([TransactionRequest([patch])])
    assert isinstance(result, RequestError)
    assert cause in str(result)


def test_a_failed_condition_that_was_saved_without_a_message_is_read() -> None:
    """Stores have such results from releases without bounds."""
    saved = b"print" + msgspec.msgpack.encode([1, {0: b""}])
    request = TransactionRequest([Patch("a", increment=1)])
    result = decode_result(saved, request, b"print", pytest.fail, is_batch=False)
    assert isinstance(result, ConditionFailedError)
    assert str(result) == "the condition does not hold: Key not found"
