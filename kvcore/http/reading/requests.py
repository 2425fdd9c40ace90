"""Strict reading of queries, paths and bodies. Everything invalid, unknown or repeated is refused."""

from __future__ import annotations

import re
from binascii import a2b_qp
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Any, Final, TypeVar

import msgspec
from litestar import Request
from litestar.types import Receive

from kvcore.backends import Limits
from kvcore.config.settings import LimitSettings
from kvcore.http.problems import BodyTooLargeError, InvalidRequestError
from kvcore.http.reading.headers import RawHeaders
from kvcore.http.reading.json_faults import fault_in, not_utf_8
from kvcore.http.reading.strict_json import check_content, check_depth, check_parts, invalid_json
from kvcore.wire.kv import PutBody, PutData
from kvcore.wire.problems import ProblemName

__all__ = (
    "RAW_PREFIX",
    "AnyRequest",
    "body_limit",
    "check_json",
    "parse_json",
    "parse_many",
    "parse_put",
    "percent_decoded",
    "query_text",
    "read_body",
    "read_query",
    "read_rest",
)

RAW_PREFIX: Final = "/kv/"
"""The path of a key, without the key."""
MAX_DEPTH: Final = 64
_MANY_DEPTH: Final = MAX_DEPTH + 1
"""Bodies with many values have one more level around each value."""
_ENVELOPE_DEPTH: Final = 2
_ENVELOPE_BYTES: Final = 4096
_JSON_ESCAPE: Final = 6
"""JSON needs up to six bytes for one byte of a key: \\u0001."""

T = TypeVar("T")
Q = TypeVar("Q", bound=msgspec.Struct)
AnyRequest = Request[Any, Any, Any]


# --- queries ----------------------------------------------------------------------------------------------------------

_AT_PARAMETER: Final = re.compile(r" - at `\$\.(\w+)`$")
_PERCENT: Final = ord("%")  # `in` finds a number several times faster than bytes
_BROKEN_ESCAPE: Final = re.compile(rb"%(?![0-9A-Fa-f]{2})")


def read_query(raw: bytes, form: type[Q]) -> Q:
    """Return a query string as a Struct.

    Raises:
        InvalidRequestError: a parameter is unknown, repeated, missing or invalid.
    """
    found: dict[str, str] = {}
    # If there are more parameters than fields, one of these is unknown or repeated.
    most = len(form.__struct_fields__) + 1
    for part in raw.split(b"&", most)[:most] if raw else ():
        raw_name, _, raw_value = part.partition(b"=")
        name = query_text(raw_name)
        if name in found:
            raise InvalidRequestError(f"the query parameter {_shown(name)} appears twice")
        found[name] = query_text(raw_value)
    try:
        query = msgspec.convert(found, form, strict=False)
    except msgspec.ValidationError as error:
        raise InvalidRequestError(_fault(error, form, found)) from None
    for name, text in found.items():
        value = getattr(query, name)
        # msgspec also accepts "1e3" and "null".
        if value is None or (type(value) is int and not text.isdecimal()):
            raise InvalidRequestError(_requirement(form, name))
    return query


def _fault(error: msgspec.ValidationError, form: type[msgspec.Struct], found: Mapping[str, str]) -> str:
    """Return what is wrong with a query."""
    fields = form.__struct_fields__
    if unknown := next((name for name in found if name not in fields), None):
        message = f"the query parameter {_shown(unknown)} does not exist here; there is {', '.join(fields) or 'none'}"
        is_in_body = unknown in PutData.__struct_fields__
        return f"{message}; PUT /kv has {unknown} in its body, in data" if is_in_body else message
    if wrong := _AT_PARAMETER.search(str(error)):
        return _requirement(form, wrong[1])
    return f"in the query: {_cut(error)}"


@lru_cache(maxsize=256)  # the names are those of fields
def _requirement(form: type[msgspec.Struct], name: str) -> str:
    """Return what a query parameter must be."""
    schema = msgspec.json.schema_components([form])[1][form.__name__]["properties"][name]
    kind = next((option for option in schema.get("anyOf", ()) if option != {"type": "null"}), schema)
    choices = [choice for choice in kind.get("enum", ()) if choice is not None]
    if choices:
        wanted = f"must be {' or '.join(choices)}"
    elif kind["type"] == "boolean":
        wanted = "must be true or false"
    elif kind["type"] == "integer":
        bounds = [f"{word} {kind[name]}" for word, name in (("from", "minimum"), ("to", "maximum")) if name in kind]
        wanted = " ".join(("must be a whole number", *bounds))
    else:
        wanted = "is invalid"
    return f"the query parameter '{name}' {wanted}. {schema.get('description', '')}".rstrip()


def read_rest(raw_path: bytes, prefix: bytes) -> str:
    """Return the rest of a path after a prefix, percent-decoded. A plus is a plus.

    Raises:
        InvalidRequestError: the encoding is invalid, or a part of the prefix is encoded.
    """
    if not raw_path.startswith(prefix):
        raise InvalidRequestError(f"do not percent-encode {prefix.decode()} in the path", problem="no-such-resource")
    return percent_decoded(raw_path[len(prefix) :])


def query_text(raw: bytes) -> str:
    """Decode a name or a value of a query, like `percent_decoded`. A plus is a space."""
    return percent_decoded(raw.replace(b"+", b" "), "query")


def percent_decoded(raw: bytes, where: str = "path") -> str:
    """Decode percent-encoded UTF-8.

    Raises:
        InvalidRequestError: the encoding is invalid.
    """
    if _PERCENT in raw:
        if _BROKEN_ESCAPE.search(raw):
            raise InvalidRequestError(f"the {where} has a % without two hex digits after it: write %25 for a %")
        # Quoted-printable differs only in the sign, and its decoder is fast: urllib needs 40 ms for a key of 64 KiB.
        raw = a2b_qp(raw.replace(b"=", b"%3D").replace(b"%", b"="))
    try:
        return raw.decode()
    except UnicodeDecodeError as error:
        wrong = not_utf_8(raw, error.start)
        raise InvalidRequestError(f"the {where} has, after decoding, {wrong}") from None


def _shown(text: str) -> str:
    return repr(text if len(text) <= 40 else text[:40] + "…")


def _cut(error: Exception) -> str:
    """Return a message, shortened if it repeats a long value."""
    text = str(error)
    return text if len(text) <= 200 else text[:200] + "…"


# --- bodies -----------------------------------------------------------------------------------------------------------


_PUT_BODY: Final = msgspec.json.Decoder(PutBody)
_ANY_BODY: Final = msgspec.json.Decoder(msgspec.Raw)
_SHORT_BYTES: Final = 4096
"""Shorter bodies are checked as a whole, which is faster."""
_PUT_PARTS: Final = msgspec.json.Decoder(dict[str, dict[str, msgspec.Raw]])
_PARTS: Final = msgspec.json.Decoder(dict[str, list[dict[str, msgspec.Raw]]])


def body_limit(limits: Limits) -> int:
    """Return the size of the largest valid body of `PUT /kv`, in bytes."""
    return limits.max_value_bytes + _JSON_ESCAPE * limits.max_key_bytes + _ENVELOPE_BYTES


async def read_body(
    receive: Receive, headers: RawHeaders, limit: int, *, too_large: ProblemName = "body-too-large"
) -> bytes:
    """Read a body.

    Raises:
        BodyTooLargeError: it has more than `limit` bytes. The answer is the problem `too_large`.
        InvalidRequestError: the connection ended before the body.
    """
    declared = int(next((value for name, value in headers if name == b"content-length"), b"0"))
    parts: list[bytes] = []
    received, more = 0, declared <= limit
    while more and received <= limit:
        event = await receive()
        if event["type"] != "http.request":
            raise InvalidRequestError("the connection ended before the body did")
        parts.append(event["body"])
        received += len(parts[-1])
        more = event["more_body"]
    if received > limit or declared > limit:
        raise BodyTooLargeError(limit, problem=too_large)
    return b"".join(parts)


def parse_put(body: bytes) -> PutData:
    """Parse the body of `PUT /kv`.

    Raises:
        InvalidRequestError: the body is invalid.
    """
    data = _in_form(body, _PUT_BODY, MAX_DEPTH).data
    if len(body) < _SHORT_BYTES:
        check_content(body)
    else:
        check_parts(body, _PUT_PARTS.decode(body).values(), len(body))
    return data


def check_json(value: bytes) -> None:
    """Check that a value is valid JSON, as `PUT /kv` does.

    Raises:
        InvalidRequestError: it is not.
    """
    parse_json(value, _ANY_BODY, MAX_DEPTH - _ENVELOPE_DEPTH)


def parse_json(body: bytes, decoder: msgspec.json.Decoder[T], levels: int = MAX_DEPTH) -> T:
    """Parse a JSON body. `levels` limits the depth of its arrays and objects.

    Raises:
        InvalidRequestError: the body is invalid.
    """
    parsed = _in_form(body, decoder, levels)
    check_content(body)
    return parsed


def parse_many(
    body: bytes, decoder: msgspec.json.Decoder[Any], limits: LimitSettings, convert: Callable[[Any], T]
) -> dict[str, T]:
    """Parse a body whose only member is a list of operations or entries, and convert each. Return the results by key.

    Raises:
        InvalidRequestError: the body is invalid, has a key twice, or has too many operations or entries.
    """
    ((name, items),) = msgspec.structs.asdict(_in_form(body, decoder, _MANY_DEPTH)).items()
    if len(items) > limits.batch_operations:
        raise InvalidRequestError(
            f"the body has {len(items)} {name}, and at most {limits.batch_operations} are allowed: send several requests",
            problem="too-many-operations",
        )
    if len(body) <= limits.max_value_bytes:
        check_content(body)
    else:  # in parts, so that the event loop never waits longer than for one value
        check_parts(body, _PARTS.decode(body)[name], limits.max_value_bytes)
    converted: dict[str, T] = {}
    for item in items:
        try:
            if item.key in converted:
                raise InvalidRequestError("a request can have each key only once")
            converted[item.key] = convert(item)
        except InvalidRequestError as error:
            place = f"$.{name}[{len(converted)}]"
            raise InvalidRequestError(f"in the body: {error} - at `{place}`", problem=error.problem) from None
    return converted


def _in_form(body: bytes, decoder: msgspec.json.Decoder[T], levels: int) -> T:
    """Decode a body, without the checks of `check_content`."""
    check_depth(body, levels)
    try:
        return decoder.decode(body)
    except msgspec.ValidationError as error:
        raise InvalidRequestError(f"in the body: {_cut(error)}") from None
    except RecursionError:
        raise invalid_json(f"it has more than {levels} levels of arrays and objects") from None
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise invalid_json(fault_in(body, error)) from None
