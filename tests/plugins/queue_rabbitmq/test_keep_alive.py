"""Keeps idle queues in use. No server runs."""

from unittest.mock import AsyncMock, Mock

from kvcore.errors import UnavailableError
from kvcore_queue_rabbitmq.policies import PolicyGuard


async def test_a_write_is_held_while_its_queue_is_full() -> None:
    """A nack would count towards its delivery limit."""
    channel, publisher, write = AsyncMock(), AsyncMock(), AsyncMock()
    channel.get_queue.return_value.declaration_result.consumer_count = 0
    channel.get_queue.return_value.get.side_effect = [None, write, None]
    publisher.move.side_effect = [UnavailableError("full", outcome="not-applied"), None]
    guard = PolicyGuard(Mock())
    assert await guard._keep_idle_queues_alive(channel, publisher, None) is write
    assert await guard._keep_idle_queues_alive(channel, publisher, write) is None
    write.nack.assert_not_called()
