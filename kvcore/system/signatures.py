"""The signatures of functions that users have written."""

import inspect
from annotationlib import Format
from collections.abc import Callable
from contextlib import suppress


def get_signature(
    function: Callable[..., object], *, follow_wrapped: bool = True, eval_str: bool = False
) -> inspect.Signature:
    """Return what `inspect.signature` does, even if an annotation cannot be evaluated yet.

    An unquoted annotation may name a later class or an import for type checkers (PEP 649). The annotations are then
    strings or contain forward references, and `typing.get_type_hints` can resolve them later.

    Raises:
        TypeError: `function` is not callable, or Python cannot return its annotations in any format.
        ValueError: the function has no signature.
    """
    # Evaluate first, because a string cannot be resolved to a class that is defined inside a function or a class.
    with suppress(Exception):  # an annotation can raise anything
        return inspect.signature(function, follow_wrapped=follow_wrapped, eval_str=eval_str)

    # Prefer strings, because a forward reference stays unresolved inside an object such as `Validator(later)`.
    try:
        return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.STRING)
    except TypeError:  # Python cannot turn an annotation with an f-string into a string
        return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)
