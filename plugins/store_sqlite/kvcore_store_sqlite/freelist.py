"""Finds the free pages of a damaged database file, for `salvage`.

A free page still has its old rows, with valid checksums, and they could bring back deleted keys. The *freelist* names
the free pages. It is a chain of *trunk* pages, and the header of the file points to the first trunk.

Without the header, the first trunk must be searched. Its looks prove nothing, because a page of a large value can have
any content: an array of small integers looks like a trunk, and the end of a tar file looks like a destroyed page. So
the search relies on the pointers between pages, which no value can affect: only free pages point to a free page. If
page 90 looks like a trunk, but a row in page 5 continues in page 90, then page 90 is part of a value.

The damage may also have destroyed that pointer. So `census` checks the result against the index for listings.

One limit remains. If no pointer contradicts an exact imitation of a freelist, and the census cannot decide either, the
pages in that list count as free. Their keys are then lost, which is safer than bringing back deleted keys.
"""

from __future__ import annotations

import struct
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import chain
from typing import Final

from kvcore_store_sqlite.cells import PAGE_BYTES, POINTER_BYTES, TreePage, read_pointer
from kvcore_store_sqlite.census import take_census
from kvcore_store_sqlite.pages import INITIAL_PAGES, Pages

__all__ = ("read_freelist", "search_freelist")

_FREELIST_OFFSET: Final = 32
_MAX_CANDIDATES: Final = 8
"""How many possible freelists get a census of their own. Each census reads the whole file."""
_FULL_TRUNK: Final = PAGE_BYTES // POINTER_BYTES - 8
"""How many pages a full trunk lists. SQLite changes only the first trunk, and puts a new trunk before it when it is
full, so all other trunks are full. See `freePage2` and `allocateBtreePage` in SQLite's btree.c."""


def read_freelist(pages: Pages) -> set[int] | None:
    """Return the free pages of a file that has its header, or None if the freelist is damaged."""
    first_trunk, expected_count = struct.unpack_from(">II", pages.read(1), _FREELIST_OFFSET)
    free = _follow_trunks(pages, first_trunk)
    return free if free is not None and len(free) == expected_count else None


def search_freelist(pages: Pages) -> set[int] | None:
    """Return the free pages of a file without its header, or None if they cannot be told from the used pages."""
    candidates = _find_candidates(pages)
    free = _combine(candidates)
    census = take_census(pages, free)
    if census.is_consistent:
        return free

    # Either leaves are destroyed, or a value imitates a freelist. At most one candidate is real.
    lists = sorted((listed for listed in candidates.values() if len(listed) > 1), key=len)
    for candidate in (set[int](), *lists[-_MAX_CANDIDATES:]):
        if candidate != free and take_census(pages, candidate).is_consistent:
            return candidate

    # Damage that goes on beyond the roots may have destroyed a trunk, and also the index that would show old rows.
    may_lack_trunk = all(_looks_destroyed(pages, number) for number in (*INITIAL_PAGES, INITIAL_PAGES.stop))
    return None if census.has_old_rows or may_lack_trunk else free


def _find_candidates(pages: Pages) -> dict[int, set[int]]:
    """Return the pages of each possible freelist, by its first trunk."""
    numbers = range(2, pages.count + 1)
    targets = {number: tuple(chain(*pages.read_pointers(number))) for number in numbers}
    references = Counter(chain(pages.roots, *targets.values()))

    candidates = {}
    for number in numbers:
        listed = _follow_trunks(pages, number)
        if listed and _has_no_outside_reference(listed, targets, references):
            candidates[number] = listed
    return candidates


def _combine(candidates: Mapping[int, set[int]]) -> set[int]:
    """Return the pages of all candidates, except for imitations in deleted values, which the real freelist names."""
    imitations = {
        other
        for trunk, listed in candidates.items()
        for other in listed
        if other in candidates and trunk not in candidates[other]
    }
    return {number for trunk in candidates.keys() - imitations for number in candidates[trunk]}


def _follow_trunks(pages: Pages, trunk: int) -> set[int] | None:
    """Return the pages of the freelist that begins with `trunk`, or None if SQLite cannot have written that list."""
    free: set[int] = set()
    while trunk:
        # A trunk is free itself. It has the number of the next trunk, a count, and that many numbers of free pages.
        page = pages.read(trunk)
        next_trunk, count = struct.unpack_from(">II", page)
        min_count = _FULL_TRUNK if free else 0
        if not min_count <= count <= _FULL_TRUNK:
            return None

        for number in (trunk, *struct.unpack_from(f">{count}I", page, 2 * POINTER_BYTES)):
            if number in free or not 1 < number <= pages.expected_count:
                return None
            free.add(number)
        trunk = next_trunk
    return free


def _has_no_outside_reference(listed: set[int], targets: Mapping[int, Sequence[int]], references: Counter[int]) -> bool:
    inner_references = Counter(target for number in listed for target in targets[number])
    return all(references[number] == inner_references[number] for number in listed)


def _looks_destroyed(pages: Pages, number: int) -> bool:
    """Return True if a page has no cells, and consists of zeros or begins with an impossible page number."""
    page = pages.read(number)
    _, is_intact_tree_page = TreePage(page).find_cells()
    return not is_intact_tree_page and (not any(page) or read_pointer(page) > pages.count)
