"""Strict reading of queries, paths and bodies. Everything invalid, unknown or repeated is refused."""

import re
from binascii import a2b_qp
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from functools import lru_cache
from typing import Any, Final

import msgspec
from litestar import Request

from kvcore.config.settings import LimitSettings
from kvcore.model import Limits
from kvcore.wire.decoding import json_decoder
from kvcore.wire.kv import PatchBody, PatchData, PatchFields, PutBody, PutData
from kvcore.wire.validation.errors import InvalidRequestError, truncate_message
from kvcore.wire.validation.json_errors import describe_invalid_utf8
from kvcore.wire.validation.strict_json import MAX_DEPTH, check_content, check_parts, decode_body, decode_unchecked

RAW_PREFIX: Final = "/kv/"
"""The path of a key, without the key."""
_MAX_BATCH_DEPTH: Final = MAX_DEPTH + 1
"""A body with many values has one more level of JSON around each value."""
_ENVELOPE_BYTES: Final = 4096
_MAX_ESCAPE_BYTES: Final = 6
"""JSON needs up to six bytes for one byte of a key: \\u0001."""
_MAX_UNCOUNTED_OBJECTS: Final = 20_000
"""If a body has more objects, its operations are counted before they are built, which would block other requests."""
_OPERATION_BYTES: Final = 2048
"""The memory of an operation in progress, and of its result, without the key and the value."""

AnyRequest = Request[Any, Any, Any]


# --- queries ----------------------------------------------------------------------------------------------------------

_ERROR_PARAMETER: Final = re.compile(r" - at `\$\.(\w+)`$")
_PERCENT: Final = ord("%")  # `in` finds a number several times faster than bytes
_PLUS: Final = ord("+")
_BROKEN_ESCAPE: Final = re.compile(rb"%(?![0-9A-Fa-f]{2})")


def parse_query[Q: msgspec.Struct](raw: bytes, schema: type[Q]) -> Q:
    """Return a query string as a Struct.

    Raises:
        InvalidRequestError: a parameter is unknown, repeated, missing or invalid.
    """
    parameters: dict[str, str] = {}
    # One part more than the schema has fields is enough to find a parameter that is unknown or repeated.
    max_parts = len(schema.__struct_fields__) + 1
    parts = raw.split(b"&", max_parts)[:max_parts] if raw else ()
    for part in parts:
        raw_name, _, raw_value = part.partition(b"=")
        name = decode_query_component(raw_name)
        if name in parameters:
            raise InvalidRequestError(f"the query parameter {_quote_truncated(name)} appears twice")
        parameters[name] = decode_query_component(raw_value)

    try:
        query = msgspec.convert(parameters, schema, strict=False)
    except msgspec.ValidationError as error:
        raise InvalidRequestError(_describe_query_error(error, schema, parameters)) from None

    for name, text in parameters.items():
        value = getattr(query, name)
        # msgspec also accepts "null", "1e3" as a whole number, and "60" as a time in 1970.
        is_loose_number = type(value) is int and not text.isdecimal()
        is_loose_time = type(value) is datetime and ":" not in text
        if value is None or is_loose_number or is_loose_time:
            raise InvalidRequestError(_describe_requirement(schema, name))

    return query


def _describe_query_error(
    error: msgspec.ValidationError, schema: type[msgspec.Struct], parameters: Mapping[str, str]
) -> str:
    """Return what is wrong with a query."""
    fields = schema.__struct_fields__
    unknown = next((name for name in parameters if name not in fields), None)
    if unknown:
        accepted = ", ".join(fields) or "none"
        message = f"the query parameter {_quote_truncated(unknown)} is unknown; this endpoint accepts {accepted}"
        # A likely mistake is to put a member of the body into the query.
        if unknown in PutData.__struct_fields__:
            return f"{message}; to write with /kv, send {unknown} in the body, in data"
        is_member = unknown == "atomic" or unknown in PatchFields.__struct_fields__
        return f"{message}; send {unknown} in the body" if is_member else message

    if match := _ERROR_PARAMETER.search(str(error)):
        return _describe_requirement(schema, match[1])
    return f"in the query: {truncate_message(error)}"


@lru_cache(maxsize=256)  # `name` is a field of the schema, so clients cannot fill the cache
def _describe_requirement(schema: type[msgspec.Struct], name: str) -> str:
    """Return what a query parameter must be."""
    _, components = msgspec.json.schema_components([schema])
    parameter = components[schema.__name__]["properties"][name]
    # An optional parameter has the schema `anyOf: [its type, null]`. Take its type.
    type_schema = next((option for option in parameter.get("anyOf", ()) if option != {"type": "null"}), parameter)
    choices = [choice for choice in type_schema.get("enum", ()) if choice is not None]

    if choices:
        requirement = f"must be {' or '.join(choices)}"
    elif type_schema["type"] == "boolean":
        requirement = "must be true or false"
    elif type_schema["type"] == "integer":
        bounds = [
            f"{word} {type_schema[bound]}"
            for word, bound in (("from", "minimum"), ("to", "maximum"))
            if bound in type_schema
        ]
        requirement = " ".join(("must be a whole number", *bounds))
    else:
        requirement = "is invalid"

    return f"the query parameter '{name}' {requirement}. {parameter.get('description', '')}".rstrip()


def parse_path_suffix(raw_path: bytes, prefix: bytes) -> str:
    """Return the rest of a path after a prefix, percent-decoded. A plus sign is not decoded.

    Raises:
        InvalidRequestError: the encoding is invalid, or a part of the prefix is encoded.
    """
    if not raw_path.startswith(prefix):
        raise InvalidRequestError(f"do not percent-encode {prefix.decode()} in the path", problem="no-such-resource")
    return percent_decode(raw_path[len(prefix) :])


def decode_query_component(raw: bytes) -> str:
    """Decode a name or a value of a query, like `percent_decode`. A plus is a space."""
    if _PERCENT in raw or _PLUS in raw or not raw.isascii():
        return percent_decode(raw.replace(b"+", b" "), "query")
    return raw.decode()


def percent_decode(raw: bytes, component: str = "path") -> str:
    """Decode percent-encoded UTF-8.

    Raises:
        InvalidRequestError: the encoding is invalid.
    """
    if _PERCENT in raw:
        if _BROKEN_ESCAPE.search(raw):
            raise InvalidRequestError(f"the {component} has a % without two hex digits after it: write %25 for a %")
        # Quoted-printable is the same encoding with = instead of %. Its decoder is fast, while urllib needs 40 ms for a
        # key of 64 KiB.
        raw = a2b_qp(raw.replace(b"=", b"%3D").replace(b"%", b"="))

    try:
        return raw.decode()
    except UnicodeDecodeError as error:
        description = describe_invalid_utf8(raw, error.start)
        raise InvalidRequestError(f"the {component} has, after decoding, {description}") from None


def _quote_truncated(text: str) -> str:
    return repr(text if len(text) <= 40 else text[:40] + "…")


# --- bodies -----------------------------------------------------------------------------------------------------------


_PUT_DECODER: Final = json_decoder(PutBody)
_PATCH_DECODER: Final = json_decoder(PatchBody)
_SMALL_BODY_BYTES: Final = 4096
"""Shorter bodies are checked as a whole, which is faster."""
_DATA_PARTS_DECODER: Final = json_decoder(dict[str, dict[str, msgspec.Raw]])
_BATCH_PARTS_DECODER: Final = json_decoder(dict[str, list[dict[str, msgspec.Raw]] | bool])
_HINTS: Final = (
    (r"\.increment`$", "increment must be a signed 64-bit integer, such as 5 or -1, without quotes or a decimal point"),
    (r"\.(minimum|maximum)`$", "a bound must be a signed 64-bit integer, such as 0, without quotes or a decimal point"),
    (r"\.expires_at`$", 'expires_at must be a time with a zone, such as "2031-01-31T12:00:00Z"'),
    (r"\]\.op`$", 'op must be get, put, delete, check or patch, as in {"op": "patch", "key": "a", "increment": 1}'),
    (r"unknown field `(increment|minimum|maximum|merge)` - at", 'only PATCH /kv and "op": "patch" have it'),
    (r"unknown field `value` - at `\$\.data`$", "a patch has increment, merge or ttl; PUT /kv replaces the value"),
    (
        r"unknown field `(key|value|increment|minimum|maximum|merge|ttl|expires_at)`$",
        '/kv needs it inside data: {"data": {"key": …}}',
    ),
    (r"unknown field `(if_match|if_none_match|idempotency_key)`( - at `\$\.data`)?$", "send it as a header"),
)
"""Patterns for the decoder's messages about likely mistakes, each with its hint."""


def body_limit(limits: Limits) -> int:
    """Return the size of the largest valid body of `PUT /kv`, in bytes."""
    return limits.max_value_bytes + _MAX_ESCAPE_BYTES * limits.max_key_bytes + _ENVELOPE_BYTES


def parse_put(body: bytes) -> PutData:
    """Parse the body of `PUT /kv`.

    Raises:
        InvalidRequestError: the body is invalid.
    """
    data = _decode(body, _PUT_DECODER, MAX_DEPTH).data
    # The decoder accepts repeated members. If the envelope of a long body has no room for one, check only the value.
    if len(body) >= _SMALL_BODY_BYTES and not _may_repeat_member(body, data):
        check_content(bytes(data.value), body)  # the decoder has checked the rest
    else:
        _check_data(body)
    return data


def _may_repeat_member(body: bytes, data: PutData) -> bool:
    """Return False if a body is too short to have a member of the envelope twice. This does not read the value."""
    ttl_bytes = 0 if data.ttl is None else len(f',"ttl":{data.ttl}')
    min_bytes = len('{"data":{"key":,"value":}}') + len(msgspec.json.encode(data.key)) + len(data.value) + ttl_bytes
    return len(body) - min_bytes >= len('"ttl":1,')  # the shortest member


def parse_patch(body: bytes) -> PatchData:
    """Parse the body of `PATCH /kv`.

    Raises:
        InvalidRequestError: the body is invalid.
    """
    data = _decode(body, _PATCH_DECODER, MAX_DEPTH).data
    _check_data(body)
    return data


def _decode[T](body: bytes, decoder: msgspec.json.Decoder[T], max_depth: int) -> T:
    """Return the result of `decode_body`. The error for a likely mistake gets a hint."""
    try:
        return decode_body(body, decoder, max_depth)
    except InvalidRequestError as error:
        hint = next((hint for pattern, hint in _HINTS if re.search(pattern, str(error))), None)
        raise (error.with_message(f"{error}: {hint}") if hint else error) from None


def _check_data(body: bytes) -> None:
    if len(body) < _SMALL_BODY_BYTES:
        check_content(body)
    else:
        check_parts(body, _DATA_PARTS_DECODER.decode(body).values(), len(body))


def estimate_parsed_bytes(body: bytes, limits: LimitSettings) -> int:
    """Return the memory that the operations or entries in a body need, besides a copy of the body."""
    # Python stores four bytes for each character of a key that has a single emoji.
    wide_bytes = 0 if body.isascii() and b"\\u" not in body else 3 * len(body)
    max_operations = min(body.count(b"{"), limits.batch_operations)
    return max_operations * _OPERATION_BYTES + wide_bytes


def decode_many[Q: msgspec.Struct](body: bytes, decoder: msgspec.json.Decoder[Q], limits: LimitSettings) -> Q:
    """Decode a body into a Struct whose first field is a list of operations or entries.

    Raises:
        InvalidRequestError: the body is invalid, or has too many operations or entries.
    """
    list_name = decoder.type.__struct_fields__[0]
    # Building a huge list would block other requests, so count its items first. Each item has at least one brace.
    if body.count(b"{") > _MAX_UNCOUNTED_OBJECTS:
        _check_count(_count_items(body, list_name), list_name, limits)

    document = _decode(body, decoder, _MAX_BATCH_DEPTH)
    _check_count(len(getattr(document, list_name)), list_name, limits)

    if len(body) <= limits.max_value_bytes:
        check_content(body)
    else:  # check it in parts, so that the thread never blocks the event loop for longer than one value takes
        members: dict[str, Any] = _BATCH_PARTS_DECODER.decode(body)
        check_parts(body, members[list_name], limits.max_value_bytes, len(members))
    return document


class _Lists(msgspec.Struct, gc=False):
    operations: msgspec.Raw = msgspec.Raw(b"[]")
    entries: msgspec.Raw = msgspec.Raw(b"[]")


class _AnyObject(msgspec.Struct, gc=False):
    pass


_LISTS_DECODER: Final = json_decoder(_Lists)
_OBJECTS_DECODER: Final = json_decoder(list[_AnyObject])


def _count_items(body: bytes, name: str) -> int:
    """Count the items of a list without building them."""
    items = bytes(getattr(decode_unchecked(body, _LISTS_DECODER, _MAX_BATCH_DEPTH), name))
    # If the body has the member twice, `items` is only the last list, but the real decoder would build both. So the
    # objects outside of `items` count too.
    others = body.count(b"{") - items.count(b"{") - 1  # the body itself is no item
    return len(decode_unchecked(items, _OBJECTS_DECODER, _MAX_BATCH_DEPTH)) + others


def _check_count(count: int, name: str, limits: LimitSettings) -> None:
    if count > limits.batch_operations:
        # A long list is counted before the body is decoded, so the advice must suit a batch and a transaction.
        warning = ". A transaction that you split is no longer atomic" if name == "operations" else ""
        raise InvalidRequestError(
            f"the body has {count} {name}, and at most {limits.batch_operations} are allowed:"
            f" raise limits.batch_operations, or send several requests{warning}",
            problem="too-many-operations",
        )


def convert_many[T](name: str, items: Sequence[Any], convert: Callable[[Any], T], *, unique_keys: bool) -> list[T]:
    """Convert the operations or entries in the member `name` of a body.

    With `unique_keys`, only increments can share a key. Each has its own bounds, and they run in any order.

    Raises:
        InvalidRequestError: an item is invalid. The message has its position.
    """
    converted: list[T] = []
    first_by_key: dict[str, object] = {}
    for item in items:
        try:
            if unique_keys:
                first = first_by_key.get(item.key)
                if first is None:
                    first_by_key[item.key] = item
                elif not (_is_increment(first) and _is_increment(item)):
                    raise InvalidRequestError("a request can have each key only once, except in increments")
            converted.append(convert(item))
        except InvalidRequestError as error:
            # All earlier items have been converted, so their number is the position of this item.
            raise error.with_message(f"in the body: {error} - at `$.{name}[{len(converted)}]`") from None
    return converted


def _is_increment(item: object) -> bool:
    return isinstance(item, PatchFields) and item.increment is not msgspec.UNSET
