"""The features, their inputs, and how one of them is timed."""

import secrets
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Protocol

from bench.data import BATCH, make_value
from deploy.servers import ServerError

DATABASE: Final = "redis/0/"
"""Where the Redis port keeps its keys. All interfaces of a node use this prefix, so that they see the same keys."""


class Case(NamedTuple):
    """A feature with an input. `method` is the name of the feature in an interface."""

    name: str
    method: str
    keys: int = 1
    value_bytes: int = 230


def list_cases(many_keys: int) -> list[Case]:
    """Return each feature with a small and a large input. The sizes are odd, so that no limit or page fits them."""
    cases = [Case(f"{name}, {size:,} bytes", name, 1, size) for name in ("get", "put") for size in (37, 53_000)]
    cases.append(Case("increment", "increment"))
    cases += [Case(f"transaction, {keys} keys", "transaction", keys) for keys in (3, 700)]

    methods = {
        "listing": "list_keys",
        "deletion by prefix": "delete_prefix",
        "export": "export",
        "import": "import_keys",
        "watch": "watch",
    }
    return cases + [Case(f"{name}, {keys:,} keys", methods[name], keys) for name in methods for keys in (30, many_keys)]


@dataclass
class Job:
    """The input of one call: keys that no other job has, and the JSON string that is the value of each.

    Attributes:
        cursor: The position in the change feed before the keys were written.
    """

    count: int
    value: str
    prefix: str = field(default_factory=lambda: f"{DATABASE}{secrets.token_hex(4)}/")
    cursor: str = ""

    def __post_init__(self) -> None:
        self.keys = [f"{self.prefix}{number}" for number in range(self.count)]
        self.pages = [self.keys[first : first + BATCH] for first in range(0, self.count, BATCH)]


class Store(Protocol):
    """Prepares a job on a server, and checks it afterwards."""

    def begin(self, job: Job) -> None:
        """Get ready for a job, and set its cursor."""

    def fill(self, job: Job) -> None:
        """Write the keys of a job."""

    def list_keys(self, job: Job) -> int:
        """Return how many keys of a job exist."""


_CREATING: Final = ("put", "increment", "transaction", "import_keys")


def time_job(run: Callable[[Job], int | None], store: Store, case: Case) -> float:
    """Return the seconds that an interface needs for a case. Raise `ServerError` if it has not done all the work."""
    job = Job(case.keys, make_value(case.value_bytes))
    store.begin(job)
    if case.method not in _CREATING:
        store.fill(job)

    started_at = time.perf_counter()
    handled = run(job)
    seconds = time.perf_counter() - started_at

    if case.method in _CREATING:
        handled = store.list_keys(job)
    elif case.method == "delete_prefix":
        handled = job.count - store.list_keys(job)
    if handled != job.count:
        raise ServerError(f"{case.name}: {handled} of {job.count} keys were handled")
    return seconds
