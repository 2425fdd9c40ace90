"""Checking the keys of an import for a dry run, with the code that a node checks requests with."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import TYPE_CHECKING, cast

from kvcore.client import Limits
from kvcore.config.settings import LimitSettings
from kvcore.errors import KvcoreError, RequestError
from kvcore.http.routes.entries import parse_embedded_value
from kvcore.model import NEVER, Version, is_version, version_base, version_ms
from kvcore.node.bounds import EntryValidator
from kvcore.node.service import MAX_TTL_S
from kvcore.transfer.entries import Item
from kvcore.transfer.importer import Result
from kvcore.wire.kv import EmbeddedValue

if TYPE_CHECKING:
    from kvcore.backends import Store

__all__ = ("DryRunWriter",)


class DryRunWriter:
    """Returns the results that `Writer` would return, as far as they are known without writing anything.

    `limits` are those of the node.
    """

    def __init__(self, limits: Limits, *, keep_versions: bool, now_s: Callable[[], float] = time.time) -> None:
        settings = LimitSettings(max_key_bytes=limits.max_key_bytes, max_value_bytes=limits.max_value_bytes)
        self._validator = EntryValidator(settings, cast("Store", SimpleNamespace(limits=limits)))
        self._keep_versions = keep_versions
        self._now_s = now_s

    def __call__(self, items: Sequence[Item]) -> list[Result]:
        """Check items and return the result of each."""
        return [self._check_item(item) for item in items]

    def _check_item(self, item: Item) -> Result:
        now_s = self._now_s()
        try:
            self._validator.check_key(item.key)
            self._validator.check_value(item.value)
            parse_embedded_value(EmbeddedValue(binary_value=item.value), item.media_type)
            if item.expires_at is not None and item.expires_at.timestamp() > now_s + MAX_TTL_S:
                raise RequestError(f"the key expires more than {MAX_TTL_S} seconds from now")
            if self._keep_versions:
                _check_version(item.version or "", now_s)
        except KvcoreError as error:
            return error
        return "written"


def _check_version(version: str, now_s: float) -> None:
    if not is_version(version) or version <= NEVER:
        raise RequestError(f"{version!r} is not a version")
    if max(version_ms(Version(version)), version_ms(version_base(Version(version)))) > now_s * 1000:
        raise RequestError(f"version {version} is in the future")
