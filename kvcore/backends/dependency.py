"""What a store depends on, for the hook `kvcore_dependencies`."""

from collections.abc import Awaitable, Callable
from typing import Literal

import msgspec

from kvcore.backends.store import Store
from kvcore.model import Entry

DependencyState = Literal["used", "missing", "given-up"]
"""What the settings of a process say about a dependency.

    used      The process has it, so the store remembers it.
    missing   The settings do not mention it, so the process does not serve a store that remembers it.
    given-up  A setting turns it off on purpose, so the store forgets it.
"""


class Dependency(msgspec.Struct, frozen=True, kw_only=True):
    """Something that every process of a store must have once one of them has used it, such as encryption keys.

    Attributes:
        name: The name under which the store remembers it, so it must never change.
        get_state: Returns the state in this process. It is called every second, so it can follow a file that changes.
        refusal: The message of a process in which it is missing. Name the setting that provides the dependency, and
            the setting that gives it up.
        inspect: Looks at the data for signs that the process cannot serve it, even if the store remembers nothing. It
            takes the store without its wrappers, and returns the message of the refusal or an empty string. It is
            called at each start, also if the dependency is given up, so it must read only a few keys.
        describe_need: Takes an entry of the store without its wrappers, and says what a process needs to read it, such
            as the id of an encryption key. It must work without settings. A restore compares two entries with it.
        describe_writes: Says how this process writes values at the moment, such as with which encryption key. It is
            called every second. For each new result, the process writes a row under `WRITER_ROWS` through the wrappers
            of the store. So `inspect` finds an example of each way of writing there, however large the store is.
    """

    name: str
    get_state: Callable[[], DependencyState]
    refusal: str
    inspect: Callable[[Store], Awaitable[str]] | None = None
    describe_need: Callable[[Entry], str] | None = None
    describe_writes: Callable[[], str] | None = None
