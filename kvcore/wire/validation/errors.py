"""The error for malformed input."""

from kvcore.errors import RequestError
from kvcore.wire.problems import ProblemName


class InvalidRequestError(RequestError):
    """A request that does not have the form that the API requires. `problem` names the type of the response."""

    def __init__(self, message: str, *, problem: ProblemName = "invalid-request") -> None:
        super().__init__(message)
        self.problem = problem


def truncate_message(error: Exception) -> str:
    """Return a message, shortened if it repeats a long value."""
    text = str(error)
    return text if len(text) <= 200 else text[:200] + "…"
