"""`/whoami`: what the token of a request allows."""

from typing import get_args

from litestar import Controller

from kvcore.backends.authenticator import Grant, Scope
from kvcore.http.endpoint import endpoint
from kvcore.node.instance import Instance
from kvcore.wire.caller import Caller
from kvcore.wire.kv import Data


class CallerController(Controller):
    """The caller of a request."""

    tags = ("operations",)

    @endpoint("GET", "/whoami", operation_id="getCaller", access="token")
    async def get_caller(self, grant: Grant, instance: Instance) -> Data[Caller]:
        """Return the name, scopes and prefixes of your token, and the id of the store.

        Any valid token may ask.
        """
        scopes = [scope for scope in get_args(Scope) if scope in grant.scopes]
        store = instance.identity.newest
        return Data(Caller(grant.name, scopes, list(grant.prefixes), store.id if store else None))
