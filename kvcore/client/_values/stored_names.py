"""The names under which the modules of the public data classes, such as `Written`, appear in stored data.

The key of a memoized result names the class of each argument by its module, and so does a pickle in Django's cache. If
you move such a class, add its module here. Otherwise an invalidation misses the results of the previous release.
"""

from typing import Final

STORED_MODULE_NAMES: Final = {
    "kvcore.client._calls.batch_operations": "kvcore.client._batch_operations",
    "kvcore.client._calls.retry": "kvcore.client._retry",
    "kvcore.client._operations.admin": "kvcore.client._admin",
}
