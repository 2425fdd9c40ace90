"""The operations of the clients, without I/O: what to send, and what the responses mean."""

from kvcore.client._operations.history import HistoryOperations
from kvcore.client._operations.many_keys import ManyKeysOperations
from kvcore.client._operations.node import NodeOperations


class Operations(ManyKeysOperations, HistoryOperations, NodeOperations):
    """The operations of `Client` and `AsyncClient`."""
