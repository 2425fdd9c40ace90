"""Finding the records that the function of an update has moved, because their unknown members would not follow.

A copy does not tell where it came from. So a new record counts as an edit of the record that was in its place, as with
`replace(address, city="Rome")`, unless one of these signs shows a move:

* The record is, or equals, a record that was in another place.
* A record has disappeared from one place, and a record of its class has been added in another.
"""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from kvcore.wire.records import get_fields, walk

__all__ = ("Placement", "find_displaced_paths", "list_placements")


class Placement(NamedTuple):
    """Where a record is, and what it contains, at one moment."""

    path: tuple[object, ...]
    record: object
    content: tuple[type, str]


def list_placements(value: object) -> list[Placement]:
    """Return the placements of all records in a value. A dict counts too, because it may be a `TypedDict`."""
    placements = []
    for path, part in walk(value):
        if members := part if isinstance(part, dict) else get_fields(part):
            placements.append(Placement(path, part, (type(part), repr(members))))
    return placements


def find_displaced_paths(old: list[Placement], new: list[Placement]) -> set[tuple[object, ...]]:
    """Return the paths from which or to which a record has moved."""
    old_counts = Counter((item.path, type(item.record)) for item in old)
    new_counts = Counter((item.path, type(item.record)) for item in new)
    added_classes = {class_ for _, class_ in new_counts - old_counts}
    renamed = {path for path, class_ in old_counts - new_counts if class_ in added_classes}

    departures = _list_differences(old, new)
    arrivals = _list_differences(new, old)
    return renamed | _find_paths_of_twins(departures, arrivals) | _find_paths_of_twins(arrivals, old)


def _list_differences(placements: list[Placement], others: list[Placement]) -> list[Placement]:
    """Leave out each record that `others` has at the same path: the object itself, or else an equal copy."""
    ids = {id(other.record) for other in others}
    id_places = {(other.path, id(other.record)) for other in others}
    content_places = {(other.path, other.content) for other in others}

    def has_stayed(item: Placement) -> bool:
        if id(item.record) in ids:
            return (item.path, id(item.record)) in id_places
        return (item.path, item.content) in content_places

    return [item for item in placements if not has_stayed(item)]


def _find_paths_of_twins(placements: list[Placement], others: list[Placement]) -> set[tuple[object, ...]]:
    ids = {id(other.record) for other in others}
    contents = {other.content for other in others}
    return {item.path for item in placements if id(item.record) in ids or item.content in contents}
