"""The write queue of kvcore on RabbitMQ quorum queues."""

from collections.abc import Iterable

from kvcore.plugin import BackendFactory, Capability, LazyImport, Queue, hookimpl
from kvcore_queue_rabbitmq.settings import RabbitSettings

__all__ = ("CAPABILITIES", "FACTORY", "RabbitSettings", "kvcore_queues")

CAPABILITIES = frozenset(
    {
        Capability.DURABLE,
        Capability.SHARED,
        Capability.ADMINISTRATION,
        Capability.STATUS,
        Capability.IDENTITY,
    }
)

FACTORY: BackendFactory[Queue] = BackendFactory(
    name="rabbitmq",
    backend=CAPABILITIES,
    settings=RabbitSettings,
    open=LazyImport("kvcore_queue_rabbitmq.queue:open_rabbitmq", extra="production"),
    diagnose=LazyImport("kvcore_queue_rabbitmq.doctor:diagnose"),
    inspect=LazyImport("kvcore_queue_rabbitmq.ownership:inspect", extra="production"),
    accept=LazyImport("kvcore_queue_rabbitmq.ownership:accept", extra="production"),
    schemes=("amqp", "amqps"),
)


@hookimpl
def kvcore_queues() -> Iterable[BackendFactory[Queue]]:
    """Register the queue "rabbitmq"."""
    return [FACTORY]
