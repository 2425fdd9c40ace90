"""The write queue of kvcore on RabbitMQ quorum queues."""

from __future__ import annotations

from collections.abc import Iterable

from kvcore.backends import Ability, Deferred, Factory, Queue
from kvcore.hookspecs import hookimpl
from kvcore_queue_rabbitmq.settings import RabbitSettings

__all__ = ("ABILITIES", "FACTORY", "RabbitSettings", "kvcore_queues")

ABILITIES = frozenset({Ability.DURABLE, Ability.SHARED, Ability.DEAD_LETTERS, Ability.POOL, Ability.WARNINGS})

FACTORY: Factory[Queue] = Factory(
    name="rabbitmq",
    backend=ABILITIES,
    settings=RabbitSettings,
    open=Deferred("kvcore_queue_rabbitmq.queue:open_rabbitmq"),
    diagnose=Deferred("kvcore_queue_rabbitmq.diagnosis:diagnose"),
    schemes=("amqp", "amqps"),
)


@hookimpl
def kvcore_queues() -> Iterable[Factory[Queue]]:
    """Register the queue "rabbitmq"."""
    return [FACTORY]
