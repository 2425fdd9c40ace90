"""What the errors of aio-pika and aiormq mean."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from aio_pika.exceptions import CONNECTION_EXCEPTIONS

from kvcore.plugin import FailureOutcome, UnavailableError

__all__ = ("NO_ACCESS", "translate_errors")

NO_ACCESS: Final = "Connection.OpenOk"
"""This text in the driver's error means that the server has refused the virtual host. The driver gives no reason."""


@contextmanager
def translate_errors(outcome: FailureOutcome) -> Iterator[None]:
    """Raise `UnavailableError` with this outcome instead of an exception of aio-pika or aiormq."""
    try:
        yield
    except (*CONNECTION_EXCEPTIONS, EOFError, ValueError) as error:  # ValueError: an invalid host name or port
        detail = ", ".join(str(argument) for argument in error.args if argument) or type(error).__name__
        if NO_ACCESS in detail:
            detail = "the virtual host does not exist, or the user has no access to it"
        raise UnavailableError(f"RabbitMQ: {detail}", outcome=outcome) from error
