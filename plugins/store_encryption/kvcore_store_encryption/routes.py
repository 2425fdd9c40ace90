"""The route behind `kvctl encryption rewrite`."""

import asyncio
import logging
from typing import Final, cast

from litestar import post
from litestar.di import NamedDependency
from litestar.params import JSONBody

from kvcore.plugin import Grant, StoreWrapper, UnavailableError
from kvcore_store_encryption.rewrite import RewritePage, RewriteRequest, rewrite_page
from kvcore_store_encryption.store import EncryptedStore

logger = logging.getLogger(__name__)

_TIMEOUT_S: Final = 20.0
"""Long enough to rewrite the largest value, and shorter than the client's timeout."""


@post("/admin/encryption/rewrite", status_code=200, include_in_schema=False, request_max_body_size=1 << 20)
async def rewrite(
    data: JSONBody[RewriteRequest],
    store_wrappers: NamedDependency[dict[str, StoreWrapper]],
    grant: NamedDependency[Grant],
) -> RewritePage:
    """Rewrite the next page of old values."""
    if data.after is None:
        logger.info("%r has asked to rewrite the encrypted values", grant.name, extra={"token": grant.name})

    store = cast("EncryptedStore", store_wrappers[EncryptedStore.name])
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            return await rewrite_page(store, data)
    except TimeoutError:
        raise UnavailableError(f"the store did not respond within {_TIMEOUT_S:g} s") from None
