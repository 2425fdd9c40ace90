"""`/whoami`: what the token of a request allows."""

from typing import get_args

from litestar import Controller

from kvcore.backends.authenticator import Grant, Scope
from kvcore.http.endpoint import endpoint
from kvcore.wire.caller import Caller
from kvcore.wire.kv import Data


class CallerController(Controller):
    """The caller of a request."""

    tags = ("operations",)

    @endpoint("GET", "/whoami", operation_id="getCaller", access="token")
    async def get_caller(self, grant: Grant) -> Data[Caller]:
        """Return the name, scopes and prefixes of your token.

        Any valid token may ask.
        """
        scopes = [scope for scope in get_args(Scope) if scope in grant.scopes]
        return Data(Caller(grant.name, scopes, list(grant.prefixes)))
