"""The signatures of functions that users have written."""

import inspect
import sys
from collections.abc import Callable
from typing import Any, Final

_WITHOUT_EVALUATION: Final[dict[str, Any]] = {}
if sys.version_info >= (3, 14):
    from annotationlib import Format

    _WITHOUT_EVALUATION["annotation_format"] = Format.STRING


def get_signature(
    function: Callable[..., object], *, follow_wrapped: bool = True, eval_str: bool = False
) -> inspect.Signature:
    """Return what `inspect.signature` does. If an annotation cannot be evaluated yet, the annotations are strings.

    From Python 3.14 on, an unquoted annotation may name a later class or an import for type checkers (PEP 649).
    The strings are those that `from __future__ import annotations` gives. Evaluation is tried first, because a string
    cannot be resolved to a class that is defined inside a function or inside another class.

    Raises:
        TypeError: `function` is not callable.
        ValueError: the function has no signature.
    """
    try:
        return inspect.signature(function, follow_wrapped=follow_wrapped, eval_str=eval_str)
    except Exception:  # noqa: BLE001 - an annotation can raise anything, and the next call raises all other errors again
        return inspect.signature(function, follow_wrapped=follow_wrapped, **_WITHOUT_EVALUATION)
