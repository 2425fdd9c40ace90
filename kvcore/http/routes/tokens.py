"""`/admin/tokens`: create, list and revoke the tokens of clients."""

from kvcore.backends.authenticator import Grant
from kvcore.config.settings import LogSettings
from kvcore.errors import UnsupportedError
from kvcore.http.auth import extract_token
from kvcore.http.endpoint import endpoint
from kvcore.http.requests import AnyRequest
from kvcore.http.routes.admin import AdminController, audit_log
from kvcore.node.auth.authentication import explain_missing_tokens
from kvcore.node.auth.token_admin import TokenAdministration
from kvcore.node.instance import Node
from kvcore.node.logs import hash_key
from kvcore.wire.admin import Nothing
from kvcore.wire.kv import Data
from kvcore.wire.tokens import CreatedToken, TokenInfo, TokenList, TokenQuery, TokenRequest


class TokenController(AdminController):
    """The tokens of clients."""

    @endpoint("GET", "/admin/tokens", operation_id="listTokens", access="admin")
    async def list_tokens(self, request: AnyRequest, node: Node) -> TokenList:
        """List the tokens and what they allow.

        The list includes the tokens in this node's file and configuration. It has neither secrets nor digests.
        """
        return await _administer(node, request).list()

    @endpoint("POST", "/admin/tokens", operation_id="createToken", access="admin")
    async def create_token(
        self, request: AnyRequest, data: TokenRequest, node: Node, grant: Grant
    ) -> Data[CreatedToken]:
        """Create a token.

        The token works at once on this node, and within 2 seconds on the others. It can have only the scopes of your
        own token, and must not expire later.
        """
        with audit_log(grant, f"create the token {data.name!r}") as audit:
            created = await _administer(node, request).create(data)
            audit.result = f"done, {_describe_for_log(created, node.settings.log)}"
        return Data(created)

    @endpoint("DELETE", "/admin/tokens", operation_id="revokeToken", access="admin")
    async def revoke_token(self, request: AnyRequest, query: TokenQuery, node: Node, grant: Grant) -> Data[TokenInfo]:
        """Revoke a stored token.

        The token fails at once on this node, and within 2 seconds on the others. The tokens that it has created stay.
        """
        with audit_log(grant, f"revoke the token {query.name!r}"):
            return Data(await _administer(node, request).revoke(query.name))

    @endpoint("POST", "/admin/tokens/reset", operation_id="resetTokens", access="admin")
    async def reset_tokens(self, request: AnyRequest, data: Nothing, node: Node, grant: Grant) -> Nothing:
        """Remove all stored tokens if they are damaged.

        If the node can read the stored tokens, it refuses the request.
        """
        with audit_log(grant, "reset the stored tokens"):
            await _administer(node, request).reset()
        return Nothing()


def _administer(node: Node, request: AnyRequest) -> TokenAdministration:
    if node.token_store is None:
        raise UnsupportedError(explain_missing_tokens(node.settings.auth.mode))
    return TokenAdministration(node.token_store, extract_token(request.scope))


def _describe_for_log(token: TokenInfo, settings: LogSettings) -> str:
    """Return what a token allows. A prefix can be a whole key, so `log.keys` applies to it."""
    prefixes = [repr(prefix) if settings.keys == "plain" else hash_key(prefix) for prefix in token.prefixes]
    keys = "all keys" if "" in token.prefixes else f"the prefixes {', '.join(prefixes)}"
    expiry = f"until {token.expires_at.isoformat()}" if token.expires_at else "without expiry"
    return f"with the scopes {', '.join(token.scopes)}, for {keys}, {expiry}"
