"""Lets an invalidation find every spelling of a call, if a decorator hides the true signature of a memoized function.

Such a decorator may supply an argument or another default. So `f("tea")` and `f("tea", "EUR")` cannot share a result,
but they may be the same call. Their keys therefore lie in a common folder, which is named after the values of the
required parameters. An invalidation deletes that folder, and so errs on the side of deleting too much.

If the decorator supplies the first argument, the other values seem to belong to the wrong parameters: "EUR" then seems
required in `f("tea", "EUR")`, but not in `f("tea", currency="EUR")`. So the folders are nested, as in `tea/EUR/`, and
an invalidation also deletes the results that lie directly in the folders above its own.
"""

import inspect
from collections.abc import Callable
from itertools import accumulate
from typing import Any, Final

from kvcore.client._memoize.keys import VARIANT_SEPARATOR, digest

_RESULTS: Final = "="
"""Tells the results in a folder from its subfolders."""
_VARIADIC: Final = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)


def passes_arguments_on(function: Callable[..., object], signature: inspect.Signature) -> bool:
    """Return True if a function looks like a wrapper that takes arguments without naming them."""
    count = sum(parameter.kind in _VARIADIC for parameter in signature.parameters.values())
    return count >= (1 if hasattr(function, "__wrapped__") else 2)


class Spellings:
    """The folders of the keys of one function. `signature` may be a guess."""

    def __init__(self, signature: inspect.Signature) -> None:
        self._signature = signature
        self._required = [
            name
            for name, parameter in signature.parameters.items()
            if parameter.default is parameter.empty and parameter.kind not in _VARIADIC
        ]

    def find_folder(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> str:
        """Return what comes before the digest in the key of a call. Raises the errors of `digest`."""
        return self._list_folders(args, kwargs)[-1] + _RESULTS

    def list_prefixes(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> list[str]:
        """Return the prefixes that have all spellings of a call."""
        *above, own = self._list_folders(args, kwargs)
        return [own, *(folder + _RESULTS for folder in above)]

    def _list_folders(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> list[str]:
        """Return the folders from the top to that of a call."""
        try:
            given = self._signature.bind_partial(*args, **kwargs).arguments
        except TypeError:  # the decorator has parameters of its own
            given = {}

        names = [digest(given[name]).partition(VARIANT_SEPARATOR)[0] + "/" for name in self._required if name in given]
        return list(accumulate(names, initial=""))
