"""The names under which the modules of the public classes, such as `Written`, appear in stored data.

The key of a memoized result names the class of each argument by its module, and so does a pickle in Django's cache.
Processes of two releases share that data, so if you move such a class, add its module here.
"""

import sys
from collections.abc import Iterable
from typing import Final

_STORED_NAMES: Final = {
    "kvcore.client._calls.batch_operations": "kvcore.client._batch_operations",
    "kvcore.client._calls.retry": "kvcore.client._retry",
    "kvcore.client._operations.admin": "kvcore.client._admin",
}


def apply_stored_names(members: Iterable[object]) -> None:
    """Let the classes among these objects report the stored name of their module, and let `pickle` find it."""
    for member in members:
        if isinstance(member, type) and (stored_name := _STORED_NAMES.get(member.__module__)):
            sys.modules[stored_name] = sys.modules[member.__module__]
            member.__module__ = stored_name
