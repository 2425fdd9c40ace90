"""The conformance suite, on a cluster of three nodes."""

from typing import ClassVar

import msgspec
import pytest

from kvcore.backends.factory import BackendFactory
from kvcore.backends.queue import Queue
from kvcore.system.secret import Secret
from kvcore.testing import QueueConformance
from kvcore.testing.backend import RelayTarget
from kvcore_queue_rabbitmq import FACTORY
from kvcore_queue_rabbitmq.settings import RabbitSettings


@pytest.mark.sampled
class TestRabbitQueue(QueueConformance):
    """The suite."""

    factory: ClassVar[BackendFactory[Queue]] = FACTORY

    @pytest.fixture
    def settings(self, settings: RabbitSettings) -> msgspec.Struct:
        """Return settings whose queues are empty, and so small that the suite can fill them."""
        return msgspec.structs.replace(settings, max_length=1000)

    @pytest.fixture
    def unreachable_settings(self) -> msgspec.Struct:
        """Return settings with a closed port."""
        return RabbitSettings(url=Secret("amqp://127.0.0.1:1"))

    @pytest.fixture
    def relay_target(self, settings: RabbitSettings) -> RelayTarget:
        """Let the suite cut and freeze connections."""
        return settings.hosts[0], lambda address: msgspec.structs.replace(settings, hosts=(address,))
