"""The checks of plugins (`kvcore_check_write`). Every write passes them before anything is queued or stored.

The exception is what plugins keep for themselves under `kvcore/`, such as cursors. That is not the user's data.

Unconditional writes, imports and replays are checked in `kvcore.node.writes.unconditional`. Patches, conditional writes
and transactions are checked while they are evaluated, because only then is the new value known. A deletion by prefix
and an undo call the checks themselves, before they take locks.
"""

import logging
import math
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from kvcore.backends.authenticator import SYSTEM_PREFIX
from kvcore.backends.hook_arguments import PLUGIN_CALLER, ProposedWrite
from kvcore.errors import RefusedByPluginError
from kvcore.system.places import locate

logger = logging.getLogger(__name__)

_LOG_INTERVAL_S: Final = 10.0
"""The crashes of a check are logged at most this often, because it may crash at every write."""
_MAX_REASON_CHARACTERS: Final = 300


class WriteChecks:
    """The checks of all plugins, as pairs of the plugin's name and its function.

    A node without checks has None instead of this object, so that its writes build no `ProposedWrite`.
    """

    def __init__(self, checks: Sequence[tuple[str, Callable[[ProposedWrite], object]]]) -> None:
        self._checks = checks
        self._logged_at: dict[str, float] = {}  # by plugin

    def find_refusal(self, write: ProposedWrite) -> RefusedByPluginError | None:
        """Return the error of the first plugin that refuses a write, or None. Any thread may call this."""
        if write.key.startswith(SYSTEM_PREFIX) and write.caller.startswith(PLUGIN_CALLER):
            return None

        for plugin, check in self._checks:
            try:
                result = check(write)
                if result is not None:  # `return False` must not let the write pass
                    raise TypeError(
                        f"a check returns None or raises RefusedByPluginError, but it returned {type(result)}"
                    )
            except RefusedByPluginError as error:
                # The reason goes into a response, so shorten it, and replace what UTF-8 cannot encode.
                reason = str(error)[:_MAX_REASON_CHARACTERS].encode(errors="replace").decode()
                return RefusedByPluginError(f"the plugin {plugin!r} refuses this write: {reason}")
            except Exception, SystemExit:
                # A broken check may crash at every write, so log only now and then.
                if time.monotonic() >= self._logged_at.get(plugin, -math.inf) + _LOG_INTERVAL_S:
                    self._logged_at[plugin] = time.monotonic()
                    message = "the plugin %r crashed in kvcore_check_write%s, so the write was refused"
                    logger.exception(message, plugin, locate(check))
                return RefusedByPluginError(
                    f"the plugin {plugin!r} crashed while it checked this write: see the node's log"
                )

        return None

    def check_all(self, writes: Iterable[ProposedWrite]) -> None:
        """Raise `RefusedByPluginError` if a plugin refuses one of the writes."""
        for write in writes:
            refusal = self.find_refusal(write)
            if refusal:
                raise refusal
