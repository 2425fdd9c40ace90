"""The operations of the clients, without I/O: what to send, and what the responses mean.

`one_key`, `many_keys`, `history` and `node` have the methods of a client, and share `writes` and `batches`. `update` is
`client.update`, and `admin` is `client.admin`. `tracker` tells sessions and the near cache what a call has seen.
"""

from kvcore.client._operations.history import HistoryOperations
from kvcore.client._operations.many_keys import ManyKeysOperations
from kvcore.client._operations.node import NodeOperations


class Operations(ManyKeysOperations, HistoryOperations, NodeOperations):
    """The operations of `Client` and `AsyncClient`."""
