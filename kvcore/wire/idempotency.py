"""How long the result of an idempotency key lasts. Nodes and clients must agree on this."""

from typing import Final
from uuid import uuid4

SHORT_LIVED_PREFIX: Final = "kvcore-10m:"
"""The result of an idempotency key that begins with this lasts 10 minutes, and that of any other key a day."""

RESULT_TTL_S: Final = 86_400
"""How long a saved result lasts at most."""

RETRY_WINDOW_S: Final = 300
"""How long a client repeats a request with a short-lived key. The rest of the 10 minutes is for delays on the way."""

_PREFIX_BYTES: Final = SHORT_LIVED_PREFIX.encode()


def generate_idempotency_key() -> str:
    """Return a random, short-lived idempotency key."""
    return SHORT_LIVED_PREFIX + uuid4().hex


def is_short_lived(idempotency_key: object) -> bool:
    """Return True if the argument of a client is a short-lived idempotency key."""
    return isinstance(idempotency_key, str) and idempotency_key.startswith(SHORT_LIVED_PREFIX)


def result_ttl_s(idempotency_key: bytes) -> int:
    """Return for how many seconds the store keeps the result of a request with this key."""
    return 600 if idempotency_key.startswith(_PREFIX_BYTES) else RESULT_TTL_S
