"""The caller of a request: `/whoami`."""

from typing import Annotated

import msgspec
from msgspec import Meta


class Caller(msgspec.Struct, frozen=True):
    """The name of a token, what the token allows, and the store that it reaches."""

    name: Annotated[str, Meta(description="The name of the token. `anybody` if the node asks for no tokens.")]
    scopes: Annotated[list[str], Meta(description="Any of `read`, `write` and `admin`.")]
    prefixes: Annotated[
        list[str], Meta(description="A key is allowed if it begins with one of these. An empty prefix allows all keys.")
    ]
    store_id: Annotated[
        str | None,
        Meta(
            description="The same on all nodes of one store. null: the store has no id, or the node has not reached it."
        ),
    ] = None
