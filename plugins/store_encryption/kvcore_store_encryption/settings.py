"""Settings in `[plugins.store_encryption]`, and the format of its keys."""

import hmac
import re
from base64 import b64decode
from collections.abc import Iterable
from contextlib import suppress
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from kvcore.plugin import DEPENDENCY_ROWS, SHOULD_AGREE, WRITER_ROWS, Secret

WRAPPER_NAME: Final = "encryption"
PLAINTEXT: Final = "plaintext"
"""The word that stands for "not encrypted" in the list of keys. It is also used as the id of that entry."""
LOST: Final = "lost:"
"""With the id of a key after it, the entry by which an operator gives that key up. It is also the id of that entry."""
SETTING: Final = "plugins.store_encryption.keys_file (or keys)"
"""How messages name the list of keys. Most operators keep that list in a file."""
RECORD_ROWS: Final = (DEPENDENCY_ROWS, WRITER_ROWS)
"""Begin the rows in which the store remembers its encryption. Their values mean nothing."""
FORMAT: Final = b"\x01"
"""The first byte of an encrypted value. The id of its key follows."""
KEY_ID_BYTES: Final = 4
_KEY_BYTES: Final = 32
_LOST_ENTRY: Final = re.compile(f"{LOST}[0-9a-f]{{{2 * KEY_ID_BYTES}}}", re.IGNORECASE)
_ADVICE: Final = "create a key with `openssl rand -base64 32`"


class EncryptionSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The keys that encrypt and decrypt values."""

    keys: Annotated[
        Secret,
        SHOULD_AGREE,
        Meta(
            description="Encryption keys of 32 bytes in base64, separated by spaces, commas or lines. The first one"
            " encrypts, and all decrypt. The word `plaintext` in place of a key allows values that are not encrypted."
            " `lost:` with the id of a key gives up the values that need this key. `#` begins a comment."
        ),
    ]

    def __post_init__(self) -> None:
        parse_keys(self.keys.reveal())


def parse_keys(text: str) -> dict[str, bytes]:
    """Return the encryption keys by id, in the order of the text. Entries that are words have an empty key.

    An id is derived from the bytes of its key. So a process that was given a wrong key also writes a different id, and
    its values cannot be mistaken for values of the right key.

    Raises:
        ValueError: the text is not valid. The message does not quote it.
    """
    words = {
        f"word {number} in line {line_number} of the keys": word
        for line_number, line in enumerate(text.splitlines(), 1)
        for number, word in enumerate(line.partition("#")[0].replace(",", " ").split(), 1)
    }
    if not words:
        raise ValueError(f"keys is empty: {_ADVICE}")

    keys: dict[str, bytes] = {}
    for place, word in words.items():
        key = b""
        with suppress(ValueError):
            key = b64decode(word, validate=True)

        if word == PLAINTEXT:
            keys[PLAINTEXT] = b""
        elif len(key) == _KEY_BYTES:
            key_id = hmac.digest(key, b"kvcore key id", "sha256")[:KEY_ID_BYTES].hex()
            keys[key_id] = key
        elif _LOST_ENTRY.fullmatch(word) and keys:
            keys[word.lower()] = b""
        elif word.lower().startswith("lost"):
            raise ValueError(f"{place} must come after a key, and have the form `{LOST}0a1b2c3d`")
        else:
            raise ValueError(f"{place} is neither 32 bytes in base64 nor `{PLAINTEXT}`: correct it, or {_ADVICE}")

    return keys


def read_key_id(data: bytes) -> str:
    """Return the id of the key with which a value is encrypted."""
    return data[len(FORMAT) : len(FORMAT) + KEY_ID_BYTES].hex()


def list_known_ids(entry_ids: Iterable[str]) -> set[str]:
    """Return the ids of the keys that a list either has or gives up."""
    return {entry_id.removeprefix(LOST) for entry_id in entry_ids}
