"""The rules for creating, listing and revoking tokens."""

from typing import get_args

from msgspec.structs import asdict, replace

from kvcore.backends.authenticator import Scope
from kvcore.errors import ForbiddenError, UnauthenticatedError, UnreadableValueError
from kvcore.model import to_datetime, to_unix_ms
from kvcore.node.auth.token_row import MAX_TIME_MS, TokenRecord, TokenRow, encoded_size
from kvcore.node.auth.token_store import TokenStore, describe_damage
from kvcore.node.auth.tokens import hash_token
from kvcore.node.clock import now_ms
from kvcore.system.secret import redact
from kvcore.wire.tokens import CreatedToken, TokenInfo, TokenList, TokenRequest, new_token
from kvcore.wire.validation.errors import InvalidRequestError


class TokenAdministration:
    """Serves one request of an administrator, whose own token is `caller_token`.

    Each change can raise these errors, besides those that its method lists:

    * `UnauthenticatedError`: the caller's token is no longer valid.
    * `UnreadableValueError`: the row is damaged.
    * `UnavailableError`: the store does not respond. `outcome` says whether the change may have been made.
    """

    def __init__(self, store: TokenStore, caller_token: str) -> None:
        self._store = store
        self._caller_digest = hash_token(caller_token)
        self._local = store.authenticator.local_tokens()
        self._local_names = {token.name for token in self._local}
        self._now_ms = now_ms()

    async def list(self) -> TokenList:
        """Return all tokens. If the store cannot be read, return the tokens that this node knows, and say so."""
        await self._store.shared_refresh.fresh()

        tokens = [self._describe(token, self._local_source(token.name)) for token in self._local]
        tokens += [self._describe(token, "store") for token in self._store.authenticator.stored]
        tokens.sort(key=lambda token: token.name)

        row = self._store.row
        return TokenList(data=tokens, detail=redact(self._store.problem), damaged=bool(row and row.damage))

    async def create(self, request: TokenRequest) -> CreatedToken:
        """Store a new token. A repeated request with the same `token` gets the same result.

        Raises:
            ForbiddenError: the token would have more scopes than the caller's token, or would outlast it.
            InvalidRequestError: the expiry has passed, the name or the token is in use, or the row is full.
        """
        expires_at_ms = to_unix_ms(request.expires_at)
        if expires_at_ms is not None and not self._now_ms < expires_at_ms <= MAX_TIME_MS:
            raise InvalidRequestError("expires_at must be in the future, and before the year 10000")

        secret = request.token or new_token()
        scopes = tuple(scope for scope in get_args(Scope) if scope in request.scopes)
        wanted = TokenRecord(request.name, hash_token(secret), scopes, request.prefixes, expires_at_ms)
        _, row = await self._store.update(lambda row: self._add(row, wanted))

        created = next(token for token in row.tokens if token.name == request.name)
        return CreatedToken(**asdict(self._describe(created, "store")), token=secret)

    async def revoke(self, name: str) -> TokenInfo:
        """Remove a stored token, and return it.

        Raises:
            InvalidRequestError: the store has no token with this name.
        """
        before, _ = await self._store.update(lambda row: self._remove(row, name))

        revoked = next(token for token in before.tokens if token.name == name)
        return self._describe(revoked, "store")

    async def reset(self) -> None:
        """Replace a damaged row with an empty row.

        Raises:
            ForbiddenError: the row is damaged, so it cannot confirm that the caller's stored token is still valid.
            InvalidRequestError: the row is intact and has tokens.
            UnreadableValueError: this node merely lacks a setting, such as an encryption key.
        """

        def clear(row: TokenRow) -> tuple[TokenRecord, ...]:
            if row.damage and all(token.digest != self._caller_digest for token in self._local):
                raise ForbiddenError("the stored tokens are damaged, so a reset needs a token from the token file")

            if row.needs_setting:
                raise UnreadableValueError(f"nothing was reset, because {describe_damage(row)}")

            self._find_caller(row)
            if row.tokens:
                raise _conflict("the stored tokens are not damaged, so nothing was reset: revoke them one by one")
            return ()

        await self._store.update(clear)

    def _add(self, row: TokenRow, wanted: TokenRecord) -> tuple[TokenRecord, ...]:
        if row.damage:
            raise UnreadableValueError(f"nothing was created, because {describe_damage(row)}")

        caller = self._find_caller(row)
        _check_delegation(caller, wanted)

        is_repeat = any(replace(token, created_at_ms=None, created_by=None) == wanted for token in row.tokens)
        if is_repeat:
            return row.tokens

        for token in (*self._local, *row.tokens):
            if token.name == wanted.name:
                raise _conflict(f"the name {wanted.name!r} is in use: choose another name, or revoke that token first")
            if token.digest == wanted.digest:
                raise _conflict("this token already exists under another name: generate a new token")

        return self._fit((*row.tokens, replace(wanted, created_at_ms=self._now_ms, created_by=caller.name)))

    def _fit(self, tokens: tuple[TokenRecord, ...]) -> tuple[TokenRecord, ...]:
        """Return the tokens to store. Expired tokens stay in the list until their space is needed."""
        max_bytes = self._store.max_bytes
        if encoded_size(tokens) <= max_bytes:
            return tokens

        unexpired = tuple(token for token in tokens if not token.has_expired(self._now_ms))
        if encoded_size(unexpired) <= max_bytes:
            return unexpired
        raise _conflict(f"the stored tokens may have {max_bytes} bytes together: revoke some, or use fewer prefixes")

    def _remove(self, row: TokenRow, name: str) -> tuple[TokenRecord, ...]:
        if row.damage:
            raise UnreadableValueError(
                f"nothing was revoked, because {describe_damage(row)}. Until then, nodes may still accept {name!r}."
                " To block it now, create a token with the same name in the token file of each node"
            )

        self._find_caller(row)

        remaining = tuple(token for token in row.tokens if token.name != name)
        if len(remaining) < len(row.tokens):
            return remaining

        if name not in self._local_names:
            raise InvalidRequestError(f"there is no token {name!r}", problem="no-such-token")
        if self._local_source(name) == "file":
            remedy = f"run `kvctl token revoke {name} --file FILE` for the file of each node"
            raise _conflict(f"the token {name!r} is in the token file: {remedy}")
        raise _conflict(f"the token {name!r} is in the configuration: remove it there, and restart the nodes")

    def _find_caller(self, row: TokenRow) -> TokenRecord:
        """Return the caller's token, if it is still valid.

        The request was authenticated with tokens that may be a second old. Without this check in the transaction, an
        administrator who was just revoked could use that second to create a new token through another node.
        """
        unshadowed = [token for token in row.tokens if token.name not in self._local_names]
        for token in (*self._local, *unshadowed):
            if token.digest == self._caller_digest and not token.has_expired(self._now_ms):
                return token
        raise UnauthenticatedError("the token has expired or was revoked")

    def _local_source(self, name: str) -> str:
        return "configuration" if name in self._store.authenticator.configured_names else "file"

    def _describe(self, token: TokenRecord, source: str) -> TokenInfo:
        return TokenInfo(
            name=token.name,
            scopes=[*token.scopes],
            prefixes=[*token.prefixes],
            expires_at=to_datetime(token.expires_at_ms),
            expired=token.has_expired(self._now_ms),
            source=source,
            shadowed=source == "store" and token.name in self._local_names,
            created_at=to_datetime(token.created_at_ms),
            created_by=token.created_by,
        )


def _check_delegation(caller: TokenRecord, wanted: TokenRecord) -> None:
    """Refuse a token that allows more than the caller's. Any prefix is allowed, because the caller has all keys."""
    missing = [scope for scope in wanted.scopes if scope not in caller.scopes]
    if missing:
        raise ForbiddenError(f"a token can grant only its own scopes, and yours lacks {' and '.join(missing)}")

    if caller.expires_at_ms is not None and not wanted.has_expired(caller.expires_at_ms):
        limit = to_datetime(caller.expires_at_ms).isoformat()
        raise ForbiddenError(f"your token expires at {limit}, so give the new token an expiry that is no later")


def _conflict(message: str) -> InvalidRequestError:
    return InvalidRequestError(message, problem="token-conflict")
