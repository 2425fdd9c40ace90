"""The example request of each operation, by operation id. Swagger UI fills its forms with these.

People send the examples unchanged, also to nodes with real data. So an example changes only keys under `example/`, and
sets no TTL. An operation that is not listed needs neither parameters nor a body.
"""

from collections.abc import Mapping
from typing import Any, Final

from kvcore.wire.kv import EXAMPLE_VERSION

_JSON_KEY: Final = {"key": "example/greeting"}
_TEXT_KEY: Final = {"key": "example/note"}
_RESTORED_VERSION: Final = {"key": "example/restored", "version": EXAMPLE_VERSION}
"""Nodes choose the versions of new writes, so only a restored key can have a version that is known in advance."""
_DEAD_LETTER_ID: Final = "example"

EXAMPLE_PARAMETERS: Final[Mapping[str, Mapping[str, str]]] = {
    **dict.fromkeys(("getValue", "deleteValue", "listVersions", "eraseHistory"), _JSON_KEY),
    **dict.fromkeys(("putRawValue", "getRawValue", "deleteRawValue"), _TEXT_KEY),
    **dict.fromkeys(("putRawValueByQuery", "getRawValueByQuery", "deleteRawValueByQuery"), _TEXT_KEY),
    "patchRawValue": {"key": "example/profile"},
    "deleteKeys": {"prefix": "example/"},
    "getVersion": _RESTORED_VERSION,
    "getDeletion": {"id": EXAMPLE_VERSION},
    "revokeToken": {"name": "example"},
    "getDeadLetter": {"id": _DEAD_LETTER_ID},
}
EXAMPLE_BODIES: Final[Mapping[str, Any]] = {
    "putValue": {"data": {**_JSON_KEY, "value": "Hello, world"}},
    "patchValue": {"data": {"key": "example/visits", "increment": 1}},
    **dict.fromkeys(("putRawValue", "putRawValueByQuery"), "Any text or file"),
    "patchRawValue": {"language": "en"},
    "runBatch": {
        "operations": [{"op": "put", "key": "example/a", "value": 1}, {"op": "put", "key": "example/b", "value": 2}],
        "atomic": False,
    },
    "restoreEntries": {"entries": [{**_RESTORED_VERSION, "value": "Hello again"}]},
    "revertKey": _RESTORED_VERSION,
    "undoDeletion": {"id": EXAMPLE_VERSION},
    "createToken": {"name": "example", "scopes": ["read"], "prefixes": ["example/"]},
    "resetTokens": {},
    "clearCache": {},
    "purgeStore": {},
    "replayDeadLetters": {"ids": [_DEAD_LETTER_ID]},
    "discardDeadLetters": {"ids": [_DEAD_LETTER_ID]},
}
