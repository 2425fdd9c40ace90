"""Finds the free pages of a damaged database file, for `salvage`.

A free page still has its old rows, with valid checksums, and they could bring back deleted keys. The *freelist* names
the free pages. It is a chain of *trunk* pages, and the header of the file points to the first trunk.

Without the header, the first trunk must be searched. Its looks prove nothing, because a page of a large value can have
any content: an array of small integers looks like a trunk, and the end of a tar file looks like a destroyed page. So
the search relies on the pointers between pages, which no value can affect: only free pages point to a free page. If
page 90 looks like a trunk, but a row in page 5 continues in page 90, then page 90 is part of a value.

The damage may also have destroyed that pointer. So `census` compares the remaining candidates. If several are equally
good, the pages of all of them count as free. An exact imitation of a freelist then costs the keys in the pages that it
lists. No rule can avoid that, because deleting these keys could have left the same bytes.
"""

import struct
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain
from typing import Final

from kvcore_store_sqlite.cells import FREELIST_OFFSET, PAGE_BYTES, POINTER_BYTES, TreePage, read_pointer
from kvcore_store_sqlite.census import count_stray_values, take_census
from kvcore_store_sqlite.pages import INITIAL_PAGES, Pages

_FULL_TRUNK: Final = PAGE_BYTES // POINTER_BYTES - 8
"""How many pages a full trunk lists. SQLite changes only the first trunk, and puts a new trunk before it when it is
full, so all other trunks are full. See `freePage2` and `allocateBtreePage` in SQLite's btree.c."""


def read_freelist(pages: Pages) -> set[int] | None:
    """Return the free pages of a file that has its header, or None if the freelist is damaged."""
    first_trunk, expected_count = struct.unpack_from(">II", pages.read(1), FREELIST_OFFSET)
    free = _follow_trunks(pages, first_trunk)
    return free if free is not None and len(free) == expected_count else None


def search_freelist(pages: Pages) -> set[int] | None:
    """Return the free pages of a file without its header, or None if they cannot be told from the used pages."""
    censuses = {free: take_census(pages, free) for free in (frozenset[int](), *_find_candidates(pages))}
    possible = {free: census for free, census in censuses.items() if not census.has_old_rows}
    if not possible:
        return None

    most_tables = max(census.complete_tables for census in possible.values())
    best = {free: census for free, census in possible.items() if census.complete_tables == most_tables}
    free = set(chain(*best))

    is_confirmed = all(census.would_show_old_rows for census in best.values())
    return free if is_confirmed or not _may_lack_trunk(pages, free) else None


def _find_candidates(pages: Pages) -> Iterator[frozenset[int]]:
    """Yield the pages of each possible freelist. A trunk that lists nothing is left out, because it hides no rows."""
    numbers = range(2, pages.count + 1)
    targets = {number: tuple(chain(*pages.read_pointers(number))) for number in numbers}
    references = Counter(chain(pages.roots, *targets.values()))

    for number in numbers:
        listed = _follow_trunks(pages, number)
        if listed and len(listed) > 1 and _has_no_outside_reference(listed, targets, references):
            yield frozenset(listed)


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


def _may_lack_trunk(pages: Pages, free: set[int]) -> bool:
    """Return True if the damage may have destroyed the first trunk."""
    # A list of full trunks may be the rest of a longer list. And if the lost start of the file goes on beyond the
    # roots, the list that was found may be an imitation in place of the real list.
    has_first_trunk = len(free) % (_FULL_TRUNK + 1) != 0
    if has_first_trunk and _is_tree_page(pages, INITIAL_PAGES[-1]):
        return False

    # A stray page is destroyed, is an empty trunk, or is the only overflow page of a value whose cell is lost.
    strays = _find_stray_pages(pages) - free
    if len(strays) == count_stray_values(pages, free):
        return False

    # The entries do not explain these pages. Zeros may still be a value, but a wrong guess brings back deleted keys.
    return any(read_pointer(page) or not any(page) for page in map(pages.read, strays))


def _find_stray_pages(pages: Pages) -> set[int]:
    """Return the pages that are neither b-tree pages nor linked into a chain of pages."""
    strays = set(range(INITIAL_PAGES.stop, pages.count + 1))
    for number in range(2, pages.count + 1):
        _, continuations = pages.read_pointers(number)
        strays.difference_update(continuations)
        if continuations or _is_tree_page(pages, number):
            strays.discard(number)
    return strays


def _is_tree_page(pages: Pages, number: int) -> bool:
    _, is_intact = TreePage(pages.read(number)).find_cells()
    return is_intact
