"""The wrapper that encrypts values with AES-256-GCM.

An encrypted value consists of a format number (1 byte), the key id (4), a salt (12), a nonce (12), the ciphertext, and
the authentication tag (16). Databases contain this layout, so any change needs a new format number.

One AES key may encrypt only 2**32 values with random nonces (NIST SP 800-38D, section 8.3), which would last five days
at 10,000 writes per second. So each value has its own AES key, derived from the configured key and the salt with
HKDF-Expand (RFC 5869). A nonce is then reused with the same AES key only if both salt and nonce repeat: 192 random
bits.
"""

import logging
import os
from collections.abc import Sequence
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDFExpand

from kvcore.plugin import (
    RESERVED_PREFIX,
    TOKENS_ROW,
    ApplyResult,
    Commit,
    DamagedStoreError,
    Entry,
    Mutation,
    Snapshot,
    Store,
    StoreWrapper,
    Transaction,
    UnreadableEntry,
    UnreadableValueError,
)
from kvcore_store_encryption.settings import (
    FORMAT,
    KEY_ID_BYTES,
    LOST,
    PLAINTEXT,
    SETTING,
    WRAPPER_NAME,
    EncryptionSettings,
    list_known_ids,
    parse_keys,
    read_key_id,
)

logger = logging.getLogger(__name__)

_SALT_BYTES: Final = 12
_NONCE_BYTES: Final = 12
_TAG_BYTES: Final = 16
_HEADER_BYTES: Final = len(FORMAT) + KEY_ID_BYTES + _SALT_BYTES + _NONCE_BYTES
_TRANSACTION_DEADLINE_S: Final = 2.0
"""The store must wait for a page while it crosses a slow link: see `Transaction.deadline_s`."""
_DAMAGED: Final = "it was changed or moved in the database: restore it from a backup, or replace it"


class EncryptedStore(StoreWrapper):
    """Encrypts with the first configured key, and decrypts with any. If the keys are in a file, it follows changes."""

    name = WRAPPER_NAME
    max_growth_bytes = _HEADER_BYTES + _TAG_BYTES

    def __init__(self, inner: Store, settings: EncryptionSettings) -> None:
        super().__init__(inner)
        self._secret = settings.keys
        self._text = settings.keys.reveal()
        self._keys = parse_keys(self._text)
        self._accepted_first_id = next(iter(self._keys))
        self._secret.check_changes(self._check_new_keys)
        self._log_keys()

    @property
    def current_key_id(self) -> str:
        """The id of the key that encrypts, or `PLAINTEXT`."""
        return next(iter(self._load_keys()))

    def get_key_id(self, stored: Entry) -> str:
        """Return the id of the key with which an entry of the inner store is encrypted, or `PLAINTEXT`."""
        return read_key_id(stored.value or b"") if self.match_label(stored.media_type) else PLAINTEXT

    def describe(self) -> str:
        return " ".join(self._load_keys())

    def encode(self, key: str, value: bytes, media_type: str) -> bytes | None:
        key_id, secret = next(iter(self._load_keys().items()))
        if key_id == PLAINTEXT:
            return None

        header = FORMAT + bytes.fromhex(key_id) + os.urandom(_SALT_BYTES + _NONCE_BYTES)
        cipher, nonce = _derive_cipher(secret, header)
        return header + cipher.encrypt(nonce, value, _associated_data(key, media_type))

    def decode(self, key: str, data: bytes, media_type: str) -> bytes:
        if len(data) < self.max_growth_bytes or not data.startswith(FORMAT):
            raise DamagedStoreError(_DAMAGED)

        keys = self._load_keys()
        key_id = read_key_id(data)
        if key_id not in keys:
            # A missing key counts as lost only if the operator has named it. Otherwise a node with an outdated file
            # would discard versions and deleted values that the other nodes can read.
            if LOST + key_id in keys:
                raise DamagedStoreError(f"it needs the lost encryption key {key_id}: {_describe_removal(key)}")
            raise UnreadableValueError(
                f"it needs the encryption key {key_id}, but this node has {', '.join(keys)}: add the key to {SETTING}."
                " If the key is lost, see the plugin's README"
            )

        cipher, nonce = _derive_cipher(keys[key_id], data[:_HEADER_BYTES])
        try:
            return cipher.decrypt(nonce, memoryview(data)[_HEADER_BYTES:], _associated_data(key, media_type))
        except InvalidTag:
            raise DamagedStoreError(_DAMAGED) from None

    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[ApplyResult]:
        """Also let an import replace a lost value of the same version, which `inner` takes for a repeat."""
        restored = [mutation for mutation in mutations if mutation.restored and not self.limits.size_error(mutation)]
        if restored:
            await self._replace_unreadable(restored)
        return await super().apply(mutations)

    async def _replace_unreadable(self, restored: Sequence[Mutation]) -> None:
        versions = await self.inner.versions([mutation.key for mutation in restored])
        repeats = [
            mutation for mutation, version in zip(restored, versions, strict=True) if mutation.version == version
        ]

        while repeats:
            entries = await self.get([mutation.key for mutation in repeats])  # it may return only the first entries
            writes = [
                Mutation(mutation.key, self.encode_entry(mutation.key, mutation.entry))
                for mutation, entry in zip(repeats, entries, strict=False)
                if isinstance(entry, UnreadableEntry) and entry.is_damaged
            ]
            if writes:
                await self.write_if_unchanged(writes)
            repeats = repeats[len(entries) :]

    async def write_if_unchanged(self, writes: Sequence[Mutation]) -> Sequence[Mutation]:
        """Commit those encoded writes whose keys still have the version that was read. Return these writes."""
        commit = Commit()

        def decide(snapshot: Snapshot) -> Commit:
            nonlocal commit
            # Leave out tombstones. If a value has expired meanwhile, its tombstone has the same version, and must not
            # be overwritten.
            versions = {key: entry.version for key, entry in snapshot.entries.items() if entry.value is not None}
            commit = Commit([write for write in writes if versions.get(write.key) == write.version])
            return commit

        keys = sorted(write.key for write in writes)
        await self.inner.transact(
            Transaction(keys=keys, value_keys=frozenset(), max_bytes=0, deadline_s=_TRANSACTION_DEADLINE_S), decide
        )
        return commit.writes

    def check_unencoded(self) -> None:
        # Refuse plain values unless the operator allows them. Otherwise anybody who can write to the database could
        # forge a value by not encrypting it.
        if PLAINTEXT not in self._load_keys():
            raise UnreadableValueError(
                f"it is not encrypted: if it is from before encryption was on, add `{PLAINTEXT}` to the end of"
                f" {SETTING}, and run `kvctl encryption rewrite`"
            )

    def _check_new_keys(self, text: str) -> None:
        """Refuse a changed file that lacks the key with which this process writes. It is probably outdated."""
        key_ids = list(parse_keys(text))
        if self._accepted_first_id not in list_known_ids(key_ids):
            raise ValueError(
                f"it lacks the key in use, {self._accepted_first_id}: put that back, and add a new key on a line of its"
                " own"
            )
        self._accepted_first_id = key_ids[0]

    def _load_keys(self) -> dict[str, bytes]:
        """Return the encryption keys by id. Parse them again if their file has changed."""
        text = self._secret.reveal()
        if text != self._text:
            self._text = text
            self._keys = parse_keys(text)
            self._log_keys()
        return self._keys

    def _log_keys(self) -> None:
        if next(iter(self._keys)) == PLAINTEXT:
            logger.warning("new values are not encrypted, because `%s` is the first of %s", PLAINTEXT, SETTING)
        logger.info("the ids of the encryption keys are %s", ", ".join(self._keys))


def _describe_removal(key: str) -> str:
    """Return how an operator gets rid of a lost value. No request can name a row of kvcore itself."""
    if key == TOKENS_ROW:
        return "run `kvctl token reset`"
    if key.startswith((RESERVED_PREFIX, "\0")):  # a row of the history, or a saved result
        return "run `kvctl erase-history --prefix ''`"
    return "replace or delete the value"


def _derive_cipher(secret: bytes, header: bytes) -> tuple[AESGCM, bytes]:
    """Return the cipher and the nonce of one value.

    Every byte of the header goes into one of the two, so decryption fails if the header was changed.
    """
    derived = HKDFExpand(SHA256(), 32, b"kvcore value" + header[:-_NONCE_BYTES]).derive(secret)
    return AESGCM(derived), header[-_NONCE_BYTES:]


def _associated_data(key: str, media_type: str) -> bytes:
    """Return the data that is authenticated with a value, so that it cannot be given another key or media type."""
    return f"{key}\0{media_type}".encode()  # a media type has no NUL, so this is unambiguous
