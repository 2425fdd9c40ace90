"""Applying the changes of an update's function to the stored JSON.

A three-way merge compares these documents:

    stored  {"visits": 1, "price": 19.50, "plan": "pro"}
    before  {"visits":1,"price":19.5}                     the function's argument, as the client would write it
    after   {"visits":2,"price":19.5}                     the function's result, written in the same way

Whatever is equal in `before` and `after` keeps its stored text, so the price stays `19.50`. A member that only `stored`
has is *unknown*, because the class lacks or excludes it. Unknown members stay where they are. The elements of a list
have no names, so nothing tells to which element of a changed list an unknown member belongs.

JSON alone does not show a class, an alias or an assignment. So `before` and `after` are *snapshots*, which have the
application's value next to its JSON.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Mapping
from decimal import Decimal
from typing import Any, Final

import msgspec

from kvcore.client._arguments import encode_value
from kvcore.errors import RequestError
from kvcore.wire.decoding import json_decoder
from kvcore.wire.records import DeclaredField, get_fields, is_model_class, list_declared_fields, walk

__all__ = ("Snapshot", "ThreeWayMerge")

_decode_object: Final = json_decoder(dict[str, msgspec.Raw]).decode
_decode_array: Final = json_decoder(list[msgspec.Raw]).decode


class Snapshot(msgspec.Struct):
    """A part of an application's value, with its JSON."""

    json: bytes
    value: Any = msgspec.UNSET
    """Unset if a custom serializer has made JSON that matches no part of the value."""
    is_assigned: bool = False
    """True for a field that was read or assigned. Only Pydantic records that."""
    is_generated: bool = False
    """True for a field whose default can differ at the next read, as with `default_factory=date.today`."""

    def __post_init__(self) -> None:
        while getattr(type(self.value), "__pydantic_root_model__", False):
            self.value = self.value.root

    def split_array(self) -> list[Snapshot]:
        """Return the elements."""
        texts = _split_array(self.json)
        if isinstance(self.value, list | tuple | set | frozenset | deque) and len(self.value) == len(texts):
            return list(map(Snapshot, texts, self.value))
        return list(map(Snapshot, texts))

    def split_object(self, stored: Mapping[str, bytes]) -> dict[str, Snapshot]:
        """Return the members. A field with aliases gets the name that it has in `stored`."""
        texts = _split_object(self.json)
        if isinstance(self.value, Mapping) and len(self.value) == len(texts):
            return dict(zip(texts, map(Snapshot, texts.values(), self.value.values()), strict=True))

        class_: type = type(self.value)
        fields = {name: field for field in list_declared_fields(class_) for name in field.json_names}
        members = {}
        for name, text in (texts | self._encode_omitted(stored.keys() - texts.keys(), fields)).items():
            if field := fields.get(name):
                aliases = (alias for alias in field.json_names if alias in stored and alias not in texts)
                members[name if name in stored else next(aliases, name)] = self._take_field(field, text)
            else:
                members[name] = Snapshot(text)
        return members

    def _take_field(self, field: DeclaredField, text: bytes) -> Snapshot:
        member = getattr(self.value, field.name, msgspec.UNSET)
        is_assigned = field.name in getattr(self.value, "model_fields_set", ())
        is_constant = field.factory is None or isinstance(field.factory, type) or text in (b"[]", b"{}")
        return Snapshot(text, member, is_assigned=is_assigned, is_generated=not is_constant)

    def _encode_omitted(self, names: set[str], fields: Mapping[str, DeclaredField]) -> dict[str, bytes]:
        """Return those of the named members that the class knows, but omits as defaults or as computed fields."""
        if isinstance(self.value, msgspec.Struct):
            defaults = {name: getattr(self.value, fields[name].name) for name in fields if name in names}
            present = {name: member for name, member in defaults.items() if member is not msgspec.UNSET}
            return _split_object(encode_value(present, is_read_back=True))

        texts: dict[str, bytes] = {}
        if is_model_class(type(self.value)):
            for name, field in type(self.value).model_computed_fields.items():
                if name in names or field.alias in names:
                    text = self.value.model_dump_json(include={name}, by_alias=field.alias in names)
                    texts |= _split_object(text.encode())
        return texts


class ThreeWayMerge(msgspec.Struct, frozen=True, kw_only=True):
    """What a merge must know besides the three documents."""

    displaced_ids: set[int]
    """The `id` of each record in `before` that has moved, or whose place another record has taken."""
    keeps_elements: bool
    """True to keep the stored text of the elements of a changed list. Decoding must then have kept their order."""

    def apply(self, stored: bytes, before: Snapshot, after: Snapshot) -> bytes:
        """Return `stored` with the changes from `before` to `after`.

        Raises:
            RequestError: a digit or an unknown member would be lost, or the member would end up in another object.
        """
        if stored == before.json == after.json:
            return stored

        if _all_begin_with(b"{", stored, before.json, after.json):
            return self._merge_objects(stored, before, after)
        if _all_begin_with(b"[", stored, before.json, after.json):
            return self._merge_arrays(stored, before, after)
        if before.json == after.json:
            return stored

        self._check_removal(stored, before)
        _refuse_rounded(stored, before)
        return after.json

    def _merge_objects(self, stored: bytes, before: Snapshot, after: Snapshot) -> bytes:
        if id(before.value) in self.displaced_ids:
            _refuse_unknown(stored, before, "moved an object")
        if get_fields(after.value) is not None and type(before.value) is not type(after.value):
            _refuse_unknown(stored, before, "changed the class of an object")
            return after.json

        stored_members = _split_object(stored)
        old = before.split_object(stored_members)
        new = after.split_object(stored_members)
        if isinstance(before.value, Mapping):
            _refuse_respelled(stored_members, old, new)

        members = dict(stored_members)
        for name in (old.keys() - new.keys()) & members.keys():
            self._check_removal(members.pop(name), old[name])

        for name, member in new.items():
            if name in members and name in old:
                members[name] = self.apply(members[name], old[name], member)
            elif name in members and _all_begin_with(b"{", members[name], member.json):
                # A serializer has omitted the old member, so all that is stored in the member is unknown.
                members[name] = self.apply(members[name], Snapshot(b"{}", member.value), member)
            elif name not in old or _must_add(old[name], member):
                members[name] = member.json

        is_reordered = isinstance(after.value, Mapping) and list(new) != [name for name in old | new if name in new]
        if members == stored_members and not is_reordered:
            return stored

        names = [name for name in new | members if name in members] if is_reordered else list(members)
        return msgspec.json.encode({name: msgspec.Raw(members[name]) for name in names})

    def _merge_arrays(self, stored: bytes, before: Snapshot, after: Snapshot) -> bytes:
        """Match each new element with an equal old element, or else with the next old element that is left over."""
        is_changed = before.json != after.json
        if is_changed:
            _refuse_unknown(stored, before, "changed a list")

        stored_texts = _split_array(stored)
        elements = after.split_array()
        if not is_changed and (len(stored_texts) != len(elements) or not self.keeps_elements):
            return stored
        if not self.keeps_elements:
            return after.json

        pairs = list(zip(stored_texts, before.split_array(), strict=False))
        positions: defaultdict[bytes, deque[int]] = defaultdict(deque)
        for index, (_, old) in enumerate(pairs):
            positions[old.json].append(index)
        matches = [positions[element.json].popleft() if positions[element.json] else None for element in elements]
        left_over = iter(sorted(set(range(len(pairs))).difference(matches)))

        texts = []
        for element, match in zip(elements, matches, strict=True):
            source = next(left_over, None) if match is None else match
            texts.append(element.json if source is None else self.apply(*pairs[source], element))
        return stored if texts == stored_texts else b"[" + b",".join(texts) + b"]"

    def _check_removal(self, stored: bytes, before: Snapshot) -> None:
        """A record may be deleted with its unknown members, but must not live on elsewhere without them."""
        if any(id(part) in self.displaced_ids for _, part in walk(before.value)):
            _refuse_unknown(stored, before, "moved an object")


def _must_add(before: Snapshot, after: Snapshot) -> bool:
    """Return True if a member that is not stored can no longer be left to the default of its class."""
    if before.json != after.json:
        return True
    if before.is_assigned:  # the class has read the field from another member
        return False
    if after.is_assigned or after.is_generated:
        return True
    if get_fields(after.value) is None or not after.json.startswith(b"{"):
        return False
    return any(map(_must_add, before.split_object({}).values(), after.split_object({}).values()))


def _refuse_rounded(stored: bytes, before: Snapshot) -> None:
    """Pydantic reads a JSON number as a float, even for a Decimal."""
    is_number = stored.lstrip(b"-")[:1].isdigit()
    if not (is_number and isinstance(before.value, Decimal)):
        return

    if Decimal(stored.decode()) not in (before.value, Decimal(repr(float(stored)))):
        raise RequestError(
            "the function has changed a Decimal that the model has read without its last digits:"
            " store the number as a string, or use a dataclass as the type"
        )


def _refuse_respelled(stored: Mapping[str, bytes], old: Mapping[str, Snapshot], new: Mapping[str, Snapshot]) -> None:
    """A dict key that is stored as "01" and written as "1" would be stored twice."""
    is_touched = any(name not in new or _must_add(old[name], new[name]) for name in old.keys() - stored.keys())
    if is_touched and stored.keys() - old.keys():
        raise RequestError(
            "the type would write a key of a dict in another spelling than the stored one, such as a UUID in lower"
            " case: declare the keys as str"
        )


def _refuse_unknown(stored: bytes, before: Snapshot, action: str) -> None:
    if unknown := _find_unknown(stored, before):
        raise RequestError(
            f"the function has {action} that contains {unknown}, which the type lacks or excludes:"
            " add that to the type, or update the value as plain JSON, without a type"
        )


def _find_unknown(stored: bytes, before: Snapshot) -> str | None:
    """Name the first unknown part at any depth."""
    if stored == before.json:
        return None

    pairs = []
    if _all_begin_with(b"{", stored, before.json):
        members = _split_object(stored)
        known = before.split_object(members)
        if names := members.keys() - known.keys():
            return f"the member {min(names)!r}"
        pairs = [(member, known[name]) for name, member in members.items()]
    elif _all_begin_with(b"[", stored, before.json):
        elements = _split_array(stored)
        known_elements = before.split_array()
        if len(set(elements)) > len(known_elements):  # a set may drop duplicates
            return "an element"
        pairs = list(zip(elements, known_elements, strict=False))
    return next(filter(None, (_find_unknown(*pair) for pair in pairs)), None)


def _all_begin_with(bracket: bytes, *documents: bytes) -> bool:
    return all(document.startswith(bracket) for document in documents)


def _split_object(document: bytes) -> dict[str, bytes]:
    return {name: bytes(member) for name, member in _decode_object(document).items()}


def _split_array(document: bytes) -> list[bytes]:
    return list(map(bytes, _decode_array(document)))
