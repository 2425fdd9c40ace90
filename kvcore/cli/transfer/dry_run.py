"""Checking the keys of an import for a dry run, with the same code that checks requests on a node."""

import time
from collections.abc import Callable, Sequence

from kvcore.backends.authenticator import SYSTEM_PREFIX, Grant
from kvcore.cli.transfer.entries import ImportItem
from kvcore.cli.transfer.writer import Comparison, Result, follow_last_entries
from kvcore.errors import KvcoreError
from kvcore.model import Entry, Limits, Version, to_unix_ms
from kvcore.wire.kv import EmbeddedValue
from kvcore.wire.validation.entries import EntryValidator, check_expiry, parse_embedded_value


class DryRunWriter:
    """Returns the results that `ItemWriter` would return, as far as they are known without writing anything.

    `limits` are the node's limits, and `grant` is what the token allows. With a `comparison`, existing keys would
    keep their values.
    """

    def __init__(
        self,
        limits: Limits,
        grant: Grant,
        *,
        keep_versions: bool,
        comparison: Comparison | None = None,
        now_s: Callable[[], float] = time.time,
    ) -> None:
        self._validator = EntryValidator(limits)
        self._keep_versions = keep_versions
        self._grant = grant
        self._comparison = comparison
        self._now_s = now_s

    def __call__(self, items: Sequence[ImportItem]) -> list[Result]:
        """Check items and return the result of each. Raises ForbiddenError if the node would refuse them all."""
        if items and self._keep_versions:
            self._grant.check("admin", "")
        elif items:
            # If the token may write no key at all, blame the token and not the entries. Check one of the token's own
            # prefixes, and prefer a prefix outside kvcore/, because writing there also needs the scope admin.
            prefix = min(self._grant.prefixes, key=lambda each: each.startswith(SYSTEM_PREFIX), default="")
            self._grant.check("write", prefix)

        results = [self._check_item(item) for item in items]
        if self._comparison:
            valid = {index: item for index, item in enumerate(items) if results[index] == "written"}
            for index, result in zip(valid, self._comparison.run([*valid.values()], if_hidden=None), strict=True):
                results[index] = result or "written"
        return follow_last_entries(items, results)

    def _check_item(self, item: ImportItem) -> Result:
        """Return the error with which the node would refuse an item, or else "written". Nothing is written."""
        now_ms = int(self._now_s() * 1000)
        expires_at_ms = to_unix_ms(item.expires_at)

        try:
            self._validator.check_key(item.key)
            if self._keep_versions:
                entry = Entry(Version(item.version or ""), item.value, expires_at_ms=expires_at_ms)
                self._validator.check_restored(entry, now_ms)
            else:
                self._grant.check("write", item.key)
                self._validator.check_value(item.value)
                check_expiry(expires_at_ms, now_ms)
            parse_embedded_value(EmbeddedValue(binary_value=item.value), item.media_type)
        except KvcoreError as error:
            return error
        return "written"
