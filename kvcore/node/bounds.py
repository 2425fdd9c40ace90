"""The limits of keys and values: the lower of the configured limit and the store's."""

from __future__ import annotations

from collections.abc import Sequence

from kvcore.backends import Limits, Store
from kvcore.config.settings import LimitSettings
from kvcore.errors import InvalidKeyError, KeyTooLongError, RequestError, ValueTooLargeError

__all__ = ("EntryValidator",)


class EntryValidator:
    """Checks keys and values. The limits of a store may change while it is open."""

    def __init__(self, settings: LimitSettings, store: Store) -> None:
        self._settings = settings
        self._store = store
        self._limits = self._store_limits = store.limits
        self._update()

    @property
    def limits(self) -> Limits:
        """The largest key and value, in bytes."""
        if self._store.limits is not self._store_limits:
            self._update()
        return self._limits

    def check_key(self, key: str) -> None:
        """Check a key.

        Raises:
            InvalidKeyError: the key is empty, has a NUL, or is not valid Unicode.
            KeyTooLongError: the key is too long.
        """
        if not key or "\0" in key:
            raise InvalidKeyError("a key must have at least 1 byte and no NUL")
        limit = self.limits.max_key_bytes
        if key.isascii():
            size = len(key)
        else:
            try:
                size = len(key.encode())
            except UnicodeEncodeError:
                raise InvalidKeyError("the key is not valid Unicode: it has half of a surrogate pair") from None
        if size > limit:
            raise KeyTooLongError(f"the key has {size} bytes, and at most {limit} are allowed", limit_bytes=limit)

    def invalid_keys(self, keys: Sequence[str]) -> dict[str, RequestError]:
        """Return the keys that `check_key` refuses, with their errors."""
        text = "".join(keys)  # the rules of `check_key`, for all keys at once
        if (
            text.isascii()
            and "\0" not in text
            and all(keys)
            and max(map(len, keys), default=0) <= self.limits.max_key_bytes
        ):
            return {}
        errors: dict[str, RequestError] = {}
        for key in keys:
            try:
                self.check_key(key)
            except RequestError as error:
                errors[key] = error
        return errors

    def check_value(self, value: bytes) -> None:
        """Check a value.

        Raises:
            ValueTooLargeError: the value is too large.
        """
        limit = self.limits.max_value_bytes
        if len(value) > limit:
            raise ValueTooLargeError(
                f"the value has {len(value)} bytes, and at most {limit} are allowed", limit_bytes=limit
            )

    def _update(self) -> None:
        settings, self._store_limits = self._settings, self._store.limits
        self._limits = Limits(
            max_key_bytes=min(settings.max_key_bytes, self._store_limits.max_key_bytes),
            max_value_bytes=min(settings.max_value_bytes, self._store_limits.max_value_bytes),
        )
