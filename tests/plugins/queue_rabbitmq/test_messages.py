"""The format of messages, and the errors of the driver."""

import asyncio

import aio_pika.exceptions
import aiormq.exceptions
import msgspec
import pamqp.exceptions
import pytest

from kvcore.errors import UnavailableError
from kvcore_queue_rabbitmq.errors import translate_errors
from kvcore_queue_rabbitmq.publisher import pack, unpack
from tests.plugins.queue_rabbitmq.queue_operations import mutations


def test_ignores_fields_of_a_later_release() -> None:
    """A mutation with an additional field can be read."""
    (fields,) = msgspec.msgpack.decode(pack(mutations(1))[1:])
    assert unpack(b"\x01" + msgspec.msgpack.encode([[*fields, "added"]])) == mutations(1)


@pytest.mark.parametrize("body", [b"", b"\x02\x90", b"\x01", b"\x01\x91\x01", b"\x01\xff", b"\x01\x90\x90"])
def test_recognises_unreadable_messages(body: bytes) -> None:
    """Empty, truncated and foreign messages raise the same error."""
    with pytest.raises(msgspec.DecodeError):
        unpack(body)


DRIVER_ERRORS = {
    member
    for module in (aio_pika.exceptions, aiormq.exceptions, pamqp.exceptions)
    for member in vars(module).values()
    if isinstance(member, type) and issubclass(member, Exception)
}


@pytest.mark.parametrize("kind", sorted(DRIVER_ERRORS, key=str))
def test_translates_every_error_of_the_driver(kind: type[Exception]) -> None:
    """No exception of aio-pika, aiormq or pamqp leaves the plugin."""
    error = kind.__new__(kind)
    with pytest.raises(UnavailableError) as caught, translate_errors("not-applied"):
        raise error
    assert caught.value.outcome == "not-applied"
    assert caught.value.__cause__ == error


async def test_a_call_that_the_driver_cancels_is_an_outage():
    """Otherwise a health check would say that the process stops. The caller's own cancellation passes."""

    async def wait_for(call):
        with translate_errors("unknown"):
            await asyncio.shield(call)

    (cancelled := asyncio.Future()).cancel()
    with pytest.raises(UnavailableError, match="connection has ended"):
        await wait_for(cancelled)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(wait_for(asyncio.Future()), 0.01)
