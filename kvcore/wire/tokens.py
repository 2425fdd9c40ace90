"""The tokens of clients: `/admin/tokens`."""

import re
import secrets
from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta

from kvcore.wire.kv import Timestamp

_NAME: Final = "[A-Za-z0-9][A-Za-z0-9._@-]{0,99}"
_PREFIX: Final = "kvc_"
"""The prefix of every token, so that secret scanners recognise it."""
_TOKEN: Final = _PREFIX + "[A-Za-z0-9_-]{43}"

_Name = Annotated[
    str,
    Meta(
        description="The name of the token: up to 100 of A-Z a-z 0-9 . _ @ -",
        extra_json_schema={"pattern": f"^{_NAME}$"},
    ),
]


def new_token() -> str:
    """Return a new token with 32 random bytes."""
    return _PREFIX + secrets.token_urlsafe(32)


def check_token_name(name: str) -> None:
    """Raise `ValueError` if a token cannot have this name."""
    if not re.fullmatch(_NAME, name):
        raise ValueError(
            "the name of a token must have 1 to 100 of A-Z a-z 0-9 . _ @ - and begin with a letter or a digit"
        )


def check_name_is_no_secret(name: str) -> None:
    """Raise `ValueError` if a name contains a token, because names appear in logs and URLs.

    This is not a part of `check_token_name`, because an existing token file with such a name must stay valid.
    """
    if re.search(_TOKEN, name):
        raise ValueError(
            "this looks like a token, not like the name of a token."
            " To find the name, run `kvctl whoami` with the token in KVCORE_TOKEN"
        )


class TokenRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A token to create. The prefix "" allows all keys. Without `expires_at`, the token never expires.

    Usually the node generates the token. To make the request safe to repeat, generate `token` yourself: `kvc_` and 32
    random bytes in base64url, without padding.
    """

    name: _Name
    scopes: Annotated[tuple[Literal["read", "write", "admin"], ...], Meta(min_length=1)]
    prefixes: Annotated[tuple[str, ...], Meta(min_length=1, max_length=100)] = ("",)
    expires_at: Timestamp | None = None
    token: Annotated[str, Meta(extra_json_schema={"pattern": f"^{_TOKEN}$"})] | None = None

    def __post_init__(self) -> None:
        """Check the name and the token."""
        check_name_is_no_secret(self.name)
        check_token_name(self.name)
        if self.token is not None and not re.fullmatch(_TOKEN, self.token):
            raise ValueError("token must be kvc_ and 32 random bytes in base64url; leave it out to get a new token")


class TokenQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The query of `DELETE /admin/tokens`."""

    name: _Name

    def __post_init__(self) -> None:
        """Check the name."""
        check_name_is_no_secret(self.name)
        check_token_name(self.name)


class TokenInfo(msgspec.Struct, frozen=True, kw_only=True):
    """What a token allows. The prefix "" allows all keys.

    `source` is the `store`, or the token `file` or the `configuration` of the responding node. Only a stored token
    has `created_at` and `created_by`, and can be revoked through the API. `shadowed`: the node ignores this stored
    token, because its file or configuration has a token with the same name.
    """

    name: str
    scopes: list[str]
    prefixes: list[str]
    expires_at: Timestamp | None
    expired: bool
    source: Annotated[str, Meta(extra_json_schema={"enum": ["store", "file", "configuration"]})]
    shadowed: bool = False
    created_at: Timestamp | None = None
    created_by: str | None = None


class CreatedToken(TokenInfo, frozen=True, kw_only=True):
    """A new token. No later response has `token`, because the store keeps only its digest."""

    token: str

    def __repr__(self) -> str:
        """Leave out the token, so that it does not end up in a log."""
        return f"CreatedToken(name={self.name!r}, ...)"


class TokenList(msgspec.Struct, frozen=True, kw_only=True):
    """The tokens that a node knows, sorted by name.

    `detail` is empty, or says why stored tokens may be missing or outdated. `damaged`: the stored tokens are
    unreadable, and `POST /admin/tokens/reset` would remove them.
    """

    data: list[TokenInfo]
    detail: str = ""
    damaged: bool = False
