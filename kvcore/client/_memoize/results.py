"""The JSON of memoized results.

A Pydantic model knows which of its fields were set, and `model_dump(exclude_unset=True)` depends on that. The other
fields cannot be left out of the JSON, because a default such as today's date changes. So a result with unset fields is
wrapped in an array that names them for each model: `["kvcore:unset", [["day"]], {"count": 1, "day": "2030-01-01"}]`.

JSON does not show whether 19.90 was a float or a `Decimal`, so a process that cannot resolve the return type must not
read the result of a process that can. Such a process caches only plain JSON. It wraps these results in the same array,
with no models, and reads no others.
"""

from typing import Any, Final

import msgspec

from kvcore.client._values.arguments import encode_value
from kvcore.client._values.state import is_plain_json
from kvcore.wire.records import decode_value, is_model_class, walk

_MARKER: Final = "kvcore:unset"
_PLAIN_START: Final = f'["{_MARKER}",[],'.encode()

UNRESOLVED: Final = object()
"""Stands for a return type that this process cannot resolve."""


def encode_result(result: object, type_: Any) -> bytes:
    """Return a result as JSON, or raise RequestError."""
    is_plain = is_plain_json(result)
    data = encode_value(result, is_read_back=True, is_plain=is_plain)
    if type_ is UNRESOLVED:
        return _PLAIN_START + data + b"]"

    models = [] if is_plain else _list_models(result)
    unset_names = [sorted(type(model).model_fields.keys() - model.model_fields_set) for model in models]
    return msgspec.json.encode([_MARKER, unset_names, msgspec.Raw(data)]) if any(unset_names) else data


def decode_result(data: bytes, type_: Any) -> Any:
    """Return a result. Raise an error if the data does not match the type."""
    if data.startswith(_PLAIN_START):
        return decode_value(data[len(_PLAIN_START) : -1], Any if type_ is UNRESOLVED else type_)
    if type_ is UNRESOLVED:
        raise TypeError("the result may need its type")

    if not data.startswith(f'["{_MARKER}",'.encode()):
        return decode_value(data, type_)

    _, unset_names, text = decode_value(data, tuple[str, list[list[str]], msgspec.Raw])
    result = decode_value(bytes(text), type_)
    for model, names in zip(_list_models(result), unset_names, strict=False):
        model.model_fields_set.difference_update(names)
    return result


def _list_models(result: object) -> list[Any]:
    """Leave out the models in sets, because their order differs between processes."""
    parts = list(walk(result))
    set_paths = {path for path, part in parts if isinstance(part, set | frozenset)}
    models = [(path, part) for path, part in parts if is_model_class(type(part))]
    return [model for path, model in models if set_paths.isdisjoint(path[:end] for end in range(len(path) + 1))]
