"""Settings in `[auth.jwt]`."""

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from kvcore.plugin import SHOULD_AGREE

Algorithm = Literal["RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "EdDSA"]
"""Asymmetric algorithms only.

With a shared secret (such as HS256), anyone who can read the key file could forge tokens.
"""


class JwtSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The trusted provider and the claims that grant permissions."""

    keys: Annotated[
        str,
        Meta(
            min_length=1,
            description="JWK Set file with the provider's public keys. Reloaded within a second of a change.",
        ),
    ]
    issuer: Annotated[str, SHOULD_AGREE, Meta(min_length=1, description="Required value of the `iss` claim.")]
    audience: Annotated[
        str, SHOULD_AGREE, Meta(min_length=1, description="Value that the `aud` claim must equal or contain.")
    ]
    algorithms: Annotated[
        tuple[Algorithm, ...],
        SHOULD_AGREE,
        Meta(min_length=1, description="Signature algorithms that a token may use."),
    ] = ("RS256", "ES256", "EdDSA")
    leeway_s: Annotated[
        float, SHOULD_AGREE, Meta(ge=0, le=600, description="Allowed clock skew between the provider and this node.")
    ] = 10.0
    name_claim: Annotated[
        str,
        SHOULD_AGREE,
        Meta(min_length=1, description="Claim that identifies the caller, for logs, limits and idempotency keys."),
    ] = "sub"
    scope_claim: Annotated[
        str, SHOULD_AGREE, Meta(min_length=1, description="Claim with the scopes: a space-separated string or a list.")
    ] = "scope"
    scope_prefix: Annotated[
        str,
        SHOULD_AGREE,
        Meta(
            description="Prefix of the scopes read, write, admin and all-keys, such as `kvcore:`. Others are ignored."
        ),
    ] = ""
    prefix_claim: Annotated[
        str | None,
        SHOULD_AGREE,
        Meta(
            description="Claim with allowed key prefixes (string or list). If it is missing or empty, a token allows no"
            " keys, unless it has the scope `all-keys`. Default: every token allows all keys."
        ),
    ] = None
