"""What the errors of aio-pika and aiormq mean."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from aio_pika.exceptions import CONNECTION_EXCEPTIONS, AuthenticationError, ProbableAuthenticationError
from aiormq.exceptions import ChannelAccessRefused, ChannelPreconditionFailed

from kvcore.plugin import FailureOutcome, UnavailableError

NO_ACCESS: Final = "Connection.OpenOk"
"""This text in the driver's error means that the server has refused a valid login. The driver drops the reason."""


@contextmanager
def translate_errors(outcome: FailureOutcome) -> Iterator[None]:
    """Raise `UnavailableError` with this outcome instead of an exception of aio-pika or aiormq."""
    try:
        yield
    except asyncio.CancelledError as error:
        task = asyncio.current_task()
        if task is None or task.cancelling():
            raise
        # Nobody has cancelled this task. aiormq cancels the calls that are in progress when their connection ends.
        raise UnavailableError("RabbitMQ: the connection has ended during the call", outcome=outcome) from error
    except (*CONNECTION_EXCEPTIONS, EOFError, ValueError) as error:  # ValueError: an invalid host name or port
        detail = format_error(error)
        if NO_ACCESS in detail:
            detail = (
                "the server refused the connection, and its log says why: a connection limit is reached,"
                " the virtual host does not exist, or the user has no access to it"
            )
        elif isinstance(error, AuthenticationError) and error.args:
            detail = f"the server does not offer queue.rabbitmq.auth_mechanism, but only {error.args[0]}"
        raise UnavailableError(f"RabbitMQ: {detail}", outcome=outcome) from error


def format_error(error: BaseException) -> str:
    """Return the message of the server or the driver."""
    return ", ".join(str(argument) for argument in error.args if argument) or type(error).__name__


def is_refusal(error: Exception) -> bool:
    """Return True if the server works, but refuses the login, a permission, or the arguments of a queue."""
    refusals = (AuthenticationError, ProbableAuthenticationError, ChannelAccessRefused, ChannelPreconditionFailed)
    return isinstance(error.__cause__, refusals) or NO_ACCESS in str(error.__cause__)
