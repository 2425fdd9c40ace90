"""The keys that kvcore adds to the ASGI scope of a request, so that the server and the application can talk."""

from __future__ import annotations

from typing import Final

__all__ = ("LONG_LIVED", "ORIGINAL_METHOD", "REQUESTER", "SAMPLED")

REQUESTER: Final = "kvcore.requester"
"""Set by the server: the `Requester`, which tells whether the client has gone."""
SAMPLED: Final = "kvcore.sampled"
"""Set by the server: whether the request gets spans, if the fast path has decided that already."""
LONG_LIVED: Final = "kvcore.long_lived"
"""Set by the application: True if the response may never end, so the server must not wait for its end."""
ORIGINAL_METHOD: Final = "kvcore.original_method"
"""Set by the middleware: "HEAD", if the handler of GET serves a HEAD request. The server leaves out the body."""
