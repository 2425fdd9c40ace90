"""The keys that kvcore adds to the ASGI scope of a request, so that the server and the application can talk."""

from typing import Final

ABORT: Final = "kvcore.abort"
"""Set by the server: a function that closes the connection at once."""
REQUESTER: Final = "kvcore.requester"
"""Set by the server: the `Requester`, which tells whether the client has gone."""
SAMPLED: Final = "kvcore.sampled"
"""Set by the server: whether the request gets spans, if the fast path has decided that already."""
LONG_LIVED: Final = "kvcore.long_lived"
"""Set by the application: True if the response may never end, so the server must not wait for its end."""
IS_HEAD: Final = "kvcore.is_head"
"""Set by the middleware: True if the handler of GET serves a HEAD request. The server leaves out the body."""
DEPENDENCIES: Final = "kvcore.dependencies"
"""Set by the middleware: the parts of the node that handlers can ask for, by name. `kvcore.http.app` lists them.

They travel with each request, so a Litestar application holds no node, and many nodes can share one application.
"""
TOKEN_NAME: Final = "kvcore.token_name"  # noqa: S105 - not a secret
"""Set by the authorizer if the request has a valid token, even if that token does not allow the request."""
ERROR: Final = "kvcore.error"
"""The exception that Litestar has caught, until the request has ended."""
