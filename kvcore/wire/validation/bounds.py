"""The rules for the `minimum` and `maximum` of an increment."""

from typing import Final

from kvcore.wire.validation.errors import InvalidRequestError

COUNTER_RANGE: Final = range(-(2**63), 2**63)


def check_bounds(increment: int | None, minimum: int | None, maximum: int | None) -> None:
    """Raise `InvalidRequestError` unless a patch has no bounds, or has bounds that an increment can meet."""
    for name, bound in (("minimum", minimum), ("maximum", maximum)):
        if bound is None:
            continue
        if increment is None:
            raise InvalidRequestError(f"{name} needs increment, because it is a condition on the new count")
        if bound not in COUNTER_RANGE:
            raise InvalidRequestError(f"{name} must be a signed 64-bit integer")

    if minimum is not None and maximum is not None and minimum > maximum:
        raise InvalidRequestError(f"the minimum {minimum} is above the maximum {maximum}")
