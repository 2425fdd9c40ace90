"""Notices that a node without tokens serves a store that has got tokens since the node's start.

Such a node would refuse its next start: see `kvcore.node.dependencies`. It keeps serving, so that an operator can add
tokens to one node after the other. But a node that the operator has forgotten leaves all keys open.
"""

from contextlib import suppress
from typing import Final

from kvcore.backends.store import Store
from kvcore.errors import UnavailableError
from kvcore.model import DEPENDENCY_ROWS, TOKENS_ROW
from kvcore.node.auth.token_row import decode_row
from kvcore.node.tiers.tier import Tier

_READ_TIMEOUT_S: Final = 1.0
_OPEN_BESIDE_TOKENS: Final = (
    "the store is now protected by tokens, but a node asks for no token, so everybody who reaches that node can read and"
    " write all keys: restart it with the auth.file, auth.tokens or auth.mode of the other nodes"
)


class OpenAccessCheck:
    """The check for a node whose settings say nothing about tokens.

    Attributes:
        problem: The problem that the last successful read has found, or an empty string.
    """

    def __init__(self, store: Tier[Store]) -> None:
        self.problem = ""
        self._get = store.without_breaker().guarded("read_tokens", store.backend.get, deadline_s=_READ_TIMEOUT_S)

    async def refresh(self) -> None:
        """Read the store's record of tokens, and the stored tokens, for which early releases write no record."""
        with suppress(UnavailableError):  # the ping reports a store that fails
            record, row = await self._get([DEPENDENCY_ROWS + "tokens", TOKENS_ROW])
            has_tokens = (record is not None and record.value is not None) or decode_row(row).tokens
            self.problem = _OPEN_BESIDE_TOKENS if has_tokens else ""
