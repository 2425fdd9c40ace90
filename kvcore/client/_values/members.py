"""Applying the result of an update's function to the stored JSON, one top-level member at a time.

    stored  {"visits": 1, "price": 19.50, "plan": "pro"}
    before  {"visits":1,"price":19.5}                     the function's argument, as the client would write it
    after   {"visits":2,"price":19.5}                     the function's result, written in the same way

A member that is equal in `before` and `after` keeps its stored text, and so does a member that only `stored` has.
Any other member is written anew. Whatever `before` lacks of that stored member would be lost, so the update is refused.
"""

import json
import re
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import is_dataclass
from decimal import Decimal
from functools import partial
from typing import Any, Final

import msgspec

from kvcore.client._values.arguments import encode_value
from kvcore.client._values.state import UPDATE_WITHOUT_TYPE
from kvcore.errors import RequestError
from kvcore.wire.decoding import json_decoder
from kvcore.wire.records import get_fields, is_model_class, list_declared_fields, walk

_ADD_THE_FIELD: Final = "Give the type a field that keeps it, or do without the type."
_ABSENT: Final = object()
_TIME: Final = re.compile(r"(\d{4}-\d\d-\d\dT[\d:]{8})(?:\.(\d*?)0*)?(Z|[+-][\d:]{5})?")

_decode_object: Final = json_decoder(dict[str, msgspec.Raw]).decode
_decode_exactly: Final = partial(json.loads, parse_float=Decimal, parse_int=Decimal)


def apply_changes(stored: bytes, old_value: Any, new_value: Any, *, are_plain: bool = False) -> bytes:
    """Return the JSON `stored`, which was read as `old_value`, with the changes that lead to `new_value`.

    `are_plain`: the caller knows that `is_plain_json` holds for both values.

    Raises:
        RequestError: a changed member would lose something, or `new_value` cannot be written as JSON.
    """
    # A decoded dataclass lacks its defaults in `__dict__`, and so in its JSON, but a copy by `replace` has them.
    with suppress(TypeError, RecursionError):  # `encode_value` then refuses the value, with a remedy
        for _, part in () if are_plain else walk([old_value, new_value]):
            if is_dataclass(type(part)) and hasattr(part, "__dict__"):
                vars(part).update(get_fields(part) or {})

    before = encode_value(old_value, is_read_back=True, is_plain=are_plain)
    after = encode_value(new_value, is_read_back=True, is_plain=are_plain)
    if not all(document.startswith(b"{") for document in (stored, before, after)):
        if before == after:
            return stored
        _refuse_loss("the value", stored, before, after)
        return after

    old_value, new_value = _get_root(old_value), _get_root(new_value)
    members = _split(stored)
    old = _list_members(old_value, before, members)
    new = _list_members(new_value, after, members)
    changed = {name for name in old | new if old.get(name) != new.get(name)}

    # The key "01" of a `dict[int, str]` is written as "1", so it would be stored twice.
    if isinstance(old_value, Mapping) and members.keys() - old.keys() and changed & (old.keys() - members.keys()):
        raise RequestError("the type writes a key in another spelling. Declare the keys as `str`")

    # A removed member may live on under another name, unless the function has only removed members.
    replaced = changed & members.keys() if changed & new.keys() else set()
    for name in sorted(replaced):
        # The class may omit a member that has its default. The function has then seen nothing of the member's content.
        unseen = {b"{": b"{}", b"[": b"[]"}.get(members[name][:1], members[name])
        _refuse_loss(f"the member {name!r}", members[name], old.get(name, unseen), new.get(name))

    written = changed | (_list_fields_to_add(old_value, new_value, new) - members.keys())
    members |= {name: text for name, text in new.items() if name in written}
    names = new | members if isinstance(new_value, Mapping) else members  # the function may have reordered a dict
    kept = [name for name in names if name in members and (name in new or name not in changed)]
    return msgspec.json.encode({name: msgspec.Raw(members[name]) for name in kept})


def _get_root(value: Any) -> Any:
    return _get_root(value.root) if getattr(type(value), "__pydantic_root_model__", False) else value


def _split(document: bytes) -> dict[str, bytes]:
    return {name: bytes(member) for name, member in _decode_object(document).items()}


def _list_members(value: Any, document: bytes, stored: Mapping[str, bytes]) -> dict[str, bytes]:
    """Return the members of a value's JSON. A field with aliases gets the name that it has in `stored`."""
    members = _split(document)
    class_: Any = type(value)
    for field in list_declared_fields(class_):
        written_name = next((name for name in field.json_names if name in members), None)
        stored_name = next((name for name in field.json_names if name in stored), None)
        if written_name and stored_name and stored_name not in members:
            members[stored_name] = members.pop(written_name)

    # The client does not write computed fields. If another program has stored one, it must not become outdated.
    for name, field in class_.model_computed_fields.items() if is_model_class(class_) else ():
        if name in stored or field.alias in stored:
            members |= _split(value.model_dump_json(include={name}, by_alias=field.alias in stored).encode())
    return members


def _list_fields_to_add(old_value: Any, new_value: Any, members: Mapping[str, bytes]) -> set[str]:
    """Return the members that cannot be left to their defaults, even if they are unchanged."""
    if type(new_value) is not type(old_value):
        return set(members)

    class_: type = type(new_value)
    names = set()
    for field in list_declared_fields(class_):
        # Only Pydantic records which fields were read or assigned. A factory such as `date.today` may differ next time.
        was_read = field.name in getattr(old_value, "model_fields_set", ())
        is_assigned = field.name in getattr(new_value, "model_fields_set", ())
        for name in members.keys() & field.json_names:
            is_generated = field.factory is not None and members[name] not in (b"[]", b"{}")
            if not was_read and (is_assigned or is_generated):
                names.add(name)
    return names


def _refuse_loss(subject: str, stored: bytes, before: bytes, after: bytes | None) -> None:
    if stored == before:
        return

    new_part = _ABSENT if after is None else _decode_exactly(after)
    if loss := next(_find_losses(_decode_exactly(stored), _decode_exactly(before), new_part), None):
        raise RequestError(f"{subject} was changed, and writing it anew would lose {loss}")


def _find_losses(stored: Any, before: Any, after: Any = _ABSENT) -> Iterator[str]:
    """Yield what `before` lacks of `stored`, each with its remedy. Added defaults and another order are no loss."""
    if isinstance(stored, dict) and isinstance(before, dict):
        new_members = after if isinstance(after, dict) else {}
        for name, member in stored.items():
            if name in before:
                yield from _find_losses(member, before[name], new_members.get(name, _ABSENT))
            else:
                yield f"{name!r}, which the type lacks or does not write. {_ADD_THE_FIELD} {UPDATE_WITHOUT_TYPE}"
    elif isinstance(stored, list) and isinstance(before, list):
        yield from _find_lost_elements(stored, before)
    elif isinstance(stored, dict | list):
        yield f"an object or a list that the type writes in another form. {UPDATE_WITHOUT_TYPE}"
    else:
        yield from _find_lost_text(stored, before, is_replaced=after is not _ABSENT and after != before)


def _find_lost_elements(stored: list[Any], before: list[Any]) -> Iterator[str]:
    """A set has its own order, so any element of `before` may stand for a stored element."""
    items = {repr(item): item for item in stored + before}
    stored_texts, texts = Counter(map(repr, stored)), Counter(map(repr, before))
    missing = [items[text] for text in (stored_texts - texts).elements()]
    candidates = [items[text] for text in (texts - stored_texts).elements()]
    with suppress(TypeError):  # in the same order, each search ends at its first candidate
        missing, candidates = sorted(missing), sorted(candidates)

    for item in missing:
        match = next((index for index, other in enumerate(candidates) if not any(_find_losses(item, other))), None)
        if match is not None:
            del candidates[match]
        elif candidates:
            yield from _find_losses(item, candidates[0])
        else:
            yield f"an element. {UPDATE_WITHOUT_TYPE}"


def _find_lost_text(stored: Any, before: Any, *, is_replaced: bool) -> Iterator[str]:
    """A number must be read exactly. The spelling of another scalar matters unless the function has replaced it."""
    is_number = isinstance(stored, Decimal)
    if is_number and isinstance(before, Decimal):
        if stored != before:  # 19.50 equals 19.5
            yield (
                "a digit. Pass a `type`, such as a dataclass, that declares the number as a `Decimal`,"
                " and compute with Decimals"
            )
    elif is_number and isinstance(before, str) and re.fullmatch(r"-?\d+(\.\d+)?(E[+-]\d+)?", before):
        if stored != Decimal(before) or not is_replaced:
            yield "a number, which Pydantic reads as a float and writes as a string. Use a `@dataclass` for each model"
    elif not is_replaced and _normalize(stored) != _normalize(before):
        yield f"a value that the type writes in another form. {UPDATE_WITHOUT_TYPE}"


def _normalize(scalar: object) -> object:
    """JavaScript ends a time with ".000Z", where Python writes "Z" or "+00:00"."""
    time = _TIME.fullmatch(scalar.replace("+00:00", "Z")) if isinstance(scalar, str) else None
    return time.groups("") if time else repr(scalar)
