"""Applying the changes of an update's function to the stored JSON.

A three-way merge compares these documents:

    stored  {"visits": 1, "price": 19.50, "plan": "pro"}
    before  {"visits":1,"price":19.5}                     the function's argument, as the client would write it
    after   {"visits":2,"price":19.5}                     the function's result, written in the same way

Whatever is equal in `before` and `after` keeps its stored text, so the price stays `19.50`. A member that only `stored`
has is *unknown*, because the class lacks or excludes it. Unknown members stay where they are. The elements of a list
have no names, so nothing tells to which element of a changed list an unknown member belongs.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Mapping
from typing import Final

import msgspec

from kvcore.errors import RequestError
from kvcore.wire.decoding import json_decoder

__all__ = ("ThreeWayMerge",)

_decode_object: Final = json_decoder(dict[str, msgspec.Raw]).decode
_decode_array: Final = json_decoder(list[msgspec.Raw]).decode


class ThreeWayMerge(msgspec.Struct, frozen=True, kw_only=True):
    """What a merge must know about the application's objects."""

    aliases: Mapping[str, list[str]]
    """For the name of a member, the other names under which it may be stored."""
    has_moved_records: bool
    """True if the function has put a record in another place, to which its unknown members would not follow."""
    keeps_elements: bool
    """True to keep the stored text of the elements of a changed list. Decoding must then have kept their order."""

    def apply(self, stored: bytes, before: bytes, after: bytes) -> bytes:
        """Return `stored` with the changes from `before` to `after`.

        Raises:
            RequestError: an unknown member would be lost, or would end up in another object.
        """
        if before == after:
            return stored

        stored = stored.strip()
        if _all_begin_with(b"{", stored, before, after):
            return self._merge_objects(stored, before, after)
        if _all_begin_with(b"[", stored, before, after):
            self._refuse_unknown(stored, before, "changed a list")
            return self._merge_arrays(stored, before, after) if self.keeps_elements else after
        return after

    def _merge_objects(self, stored: bytes, before: bytes, after: bytes) -> bytes:
        members = _split_object(stored)
        old = self._use_stored_names(_split_object(before), members)
        new = self._use_stored_names(_split_object(after), members)

        for name in old | new:
            if old.get(name) == new.get(name):
                continue
            if self.has_moved_records and name in members and name in old:
                self._refuse_unknown(members[name], old[name], "moved an object")

            if name not in new:
                members.pop(name, None)
            elif name in members:
                # A class can omit a member that has its default. All that is stored in the member is then unknown.
                omitted = b"{}" if members[name].startswith(b"{") else b""
                members[name] = self.apply(members[name], old.get(name, omitted), new[name])
            else:
                members[name] = new[name]

        is_reordered = list(new) != [name for name in old | new if name in new]
        names = [name for name in new | members if name in members] if is_reordered else list(members)
        return msgspec.json.encode({name: msgspec.Raw(members[name]) for name in names})

    def _merge_arrays(self, stored: bytes, before: bytes, after: bytes) -> bytes:
        """Match each new element with an equal old element, or else with the next old element that is left over."""
        pairs = list(zip(_split_array(stored), _split_array(before), strict=False))
        elements = _split_array(after)

        positions: defaultdict[bytes, deque[int]] = defaultdict(deque)
        for index, (_, old) in enumerate(pairs):
            positions[old].append(index)
        matches = [positions[element].popleft() if positions[element] else None for element in elements]
        left_over = iter(sorted(set(range(len(pairs))).difference(matches)))

        for index, match in enumerate(matches):
            source = next(left_over, None) if match is None else match
            if source is not None:
                elements[index] = self.apply(*pairs[source], elements[index])
        return b"[" + b",".join(elements) + b"]"

    def _use_stored_names(self, members: dict[str, bytes], stored: dict[str, bytes]) -> dict[str, bytes]:
        renamed = {}
        for name, member in members.items():
            aliases = (alias for alias in self.aliases.get(name, ()) if alias in stored and alias not in members)
            renamed[name if name in stored else next(aliases, name)] = member
        return renamed

    def _refuse_unknown(self, stored: bytes, before: bytes, action: str) -> None:
        if unknown := self._find_unknown(stored, before):
            raise RequestError(
                f"the function has {action} that contains {unknown}, which the type lacks or excludes:"
                " add that to the type, or update the value as plain JSON, without a type"
            )

    def _find_unknown(self, stored: bytes, before: bytes) -> str | None:
        """Name the first unknown part at any depth."""
        if stored == before:
            return None

        pairs = []
        if _all_begin_with(b"{", stored, before):
            members = _split_object(stored)
            known = self._use_stored_names(_split_object(before), members)
            if names := members.keys() - known.keys():
                return f"the member {min(names)!r}"
            pairs = [(member, known[name]) for name, member in members.items()]
        elif _all_begin_with(b"[", stored, before):
            elements = _split_array(stored)
            known_elements = _split_array(before)
            if len(set(elements)) > len(known_elements):  # a set may drop duplicates
                return "an element"
            pairs = list(zip(elements, known_elements, strict=False))
        return next(filter(None, (self._find_unknown(*pair) for pair in pairs)), None)


def _all_begin_with(bracket: bytes, *documents: bytes) -> bool:
    return all(document.startswith(bracket) for document in documents)


def _split_object(document: bytes) -> dict[str, bytes]:
    return {name: bytes(member) for name, member in _decode_object(document).items()}


def _split_array(document: bytes) -> list[bytes]:
    return list(map(bytes, _decode_array(document)))
