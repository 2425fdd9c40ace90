"""A key and its value as one JSON object: a line of an export, or an entry that another program has written.

A JSON value is copied into the line as it was written, so numbers keep all digits. All other values are in base64.

etcd and Consul also use base64, and `formats` decides whether an entry is theirs. Sources: `etcdctl get -w json` of
etcd 3.5, `command/kv/impexp` and `api/kv.go` of Consul, and `kv/namespaces/bulk.ts` of Cloudflare's SDK.

A member that may change a value or its lifetime is applied or refused. Only other members, such as `id`, are dropped.
"""

import re
from contextlib import suppress
from datetime import UTC, datetime
from typing import Annotated, Any, Final

import msgspec
from msgspec import UNSET, Meta, Raw, UnsetType
from msgspec.structs import replace

from kvcore.cli.transfer.reader import Format
from kvcore.client import Value
from kvcore.errors import RequestError
from kvcore.model import JSON, MAX_TTL_S
from kvcore.system.environment import NOT_UTF8
from kvcore.wire.decoding import json_decoder
from kvcore.wire.validation.json_errors import describe_json_error

Members = dict[str, Raw]
_Time = Annotated[datetime, Meta(tz=True)]

OCTET_STREAM: Final = "application/octet-stream"


class ImportItem(msgspec.Struct, frozen=True, gc=False):
    """A key to be imported.

    `version` and `expires_at` come from the file. `dropped` names what kvcore cannot store, such as "flags". With
    `has_ttl`, the source has a duration, and `expires_at` was computed from it. `decoded_as` names the program, such
    as "Consul", whose format says that the value is base64.
    """

    key: str
    value: bytes
    media_type: str
    version: str | None = None
    expires_at: datetime | None = None
    dropped: tuple[str, ...] = ()
    has_ttl: bool = False
    decoded_as: str = ""


class NoEntryError(RequestError):
    """The text is not a JSON object with a key."""


class ExportLine(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True, gc=False):
    """A line of an export."""

    key: str
    value: Raw | UnsetType = UNSET
    value_base64: bytes | UnsetType = UNSET
    media_type: str | UnsetType = UNSET
    version: str | UnsetType = UNSET
    expires_at: _Time | None = None


_ETCD_METADATA: Final = ("create_revision", "mod_revision", "version")
_CONSUL_METADATA: Final = ("createindex", "modifyindex", "lockindex", "namespace", "partition")
_ENCODING_MEMBERS: Final = frozenset(("media_type", "base64", "value_base64"))
"""An entry with one of these members says itself whether its value is base64."""
_LIFETIME: Final = re.compile(
    r"(?<![a-z])p?ttl|ttl(?![a-z])|expir|exp_?time|life_?time|time_?to_?live|max_?age|timeout|deadline|valid_?(until|to)|not_?after"
    r"|^(exp|p?x|ex|[ep]xat|lease(_?id)?)$"
)
_MEANING: Final = re.compile(
    r"encod|base_?64|b64|^(is_?)?(binary|hex|gzip|zipped)|compress|encrypt|(content|media|mime)_?type"
    r"|^(is_?)?(deleted?|removed|tombstone)(_?at)?$|^if_?(none_?)?(match|absent)$|^value_?(gone|hex|bytes)$"
)
"""These two match the names, in snake case, that programs give to members which an import must not drop."""
_WORD_BOUNDARY: Final = re.compile(r"(?<=[a-z])(?=[A-Z])|[- ]")
_UNSET_VALUES: Final = (b"null", b"false", b'""')
_PLAIN_VALUES: Final = (b"0", b'"utf-8"', b'"utf8"', b'"json"', b'"application/json"', b'"none"')
"""With these values, a member that `_MEANING` matches changes nothing. SQL databases write 0 for false."""
_TELLING_VALUES: Final = (b'"base64"', b'"hex"', b'"gzip"', b'"delete"')
"""With these values, a member of any name changes what is to be stored, as in `"format": "base64"`."""
_NO_TTL: Final = -1
"""What Redis and its dump programs write for a key that does not expire."""
_MIN_UNIX_TIME_S: Final = 10**9
"""As a duration, this is 31 years, and as a time it is in 2001. So it tells the two apart."""
_DURATION_FORM: Final = "a number of seconds without quotes, such as 3600 for an hour"
_FORMS: Final = {
    "ttl": _DURATION_FORM,
    "expiration_ttl": _DURATION_FORM,
    "expiration": "a number of seconds since 1970 without quotes. For a date, use 'expires_at'",
    "expires_at": (
        "a date with a time and a time zone, such as \"2033-01-01T00:00:00Z\". For seconds since 1970, use 'expiration'"
    ),
}

_encode: Final = msgspec.json.Encoder().encode
_decode: Final = json_decoder(ExportLine).decode
_decode_members: Final = json_decoder(Members).decode


def encode_line(key: str, value: Value) -> bytes:
    """Return a key and its value as a line of an export."""
    is_inline = value.media_type == JSON and _fits_in_a_line(value.data)
    line = ExportLine(
        key=key,
        value=Raw(value.data) if is_inline else UNSET,
        value_base64=UNSET if is_inline else value.data,
        media_type=value.media_type,
        version=value.version,
        expires_at=value.expires_at,
    )
    return _encode(line) + b"\n"


def decode_line(line: bytes) -> tuple[str, Value]:
    """Return the key and the value that `encode_line` has encoded."""
    item = _line_to_item(_decode(line))
    value = Value(data=item.value, media_type=item.media_type, version=item.version or "", expires_at=item.expires_at)
    return item.key, value


def parse_item(
    entry: str, media_type: str = OCTET_STREAM, now_s: float = 0.0, format_: Format = "plain"
) -> ImportItem | None:
    """Return the key in an entry, or None for a folder of Consul.

    Bytes from other programs have no media type, so they get `media_type`. A TTL begins at the Unix time `now_s`.

    Raises:
        RequestError: the entry is not valid; the message says why.
    """
    try:
        data = entry.encode()
        if format_ == "plain":
            with suppress(msgspec.ValidationError):
                return _line_to_item(_decode(data))
        return _parse_other_object(_decode_members(data), media_type, now_s, format_)
    except UnicodeError:
        raise RequestError(NOT_UTF8) from None
    except (msgspec.MsgspecError, RecursionError) as error:
        raise RequestError(NOT_UTF8) if "\0" in entry else NoEntryError(describe_entry_error(entry, error)) from None


def describe_entry_error(entry: str, error: Exception) -> str:
    """Return why the JSON of an entry cannot be decoded. A position counts from the start of the entry."""
    if not isinstance(error, msgspec.DecodeError) or isinstance(error, msgspec.ValidationError):
        return str(error)
    reason = describe_json_error(entry.encode(), error)
    return f"this is not valid JSON: {reason.replace('at line 1, column', 'at column')}"


def read_members(entry: str) -> Members:
    """Return the members of an entry by their names in lower case, or none if it is not an object."""
    try:
        return _to_lower_case(_decode_members(entry))
    except msgspec.MsgspecError, UnicodeError, RecursionError:
        return {}


def has_text(members: Members) -> bool:
    """Return True if the value is a string or null, and no member says whether that string is base64."""
    return bytes(members.get("value", b"")).startswith((b'"', b"null")) and _ENCODING_MEMBERS.isdisjoint(members)


def has_base64(members: Members, format_: Format) -> bool:
    """Return True if the members that this program encodes are valid base64."""
    try:
        for name in ("key", "value") if format_ == "etcd" else ("value",):
            _take_base64(dict(members), name)
    except RequestError:
        return False
    return True


def _line_to_item(line: ExportLine) -> ImportItem:
    if isinstance(line.value, Raw):
        if line.value_base64 is not UNSET or (line.media_type or JSON) != JSON:
            raise RequestError(f"value is always {JSON}; give a value of another type as value_base64 only")
        value = bytes(line.value)
        media_type = JSON
        if b"\n" in value:  # added by a program such as jq: an export has each value on one line
            value = msgspec.json.format(value, indent=-1)
    elif isinstance(line.value_base64, bytes):
        value = line.value_base64
        media_type = line.media_type or OCTET_STREAM
    else:
        raise RequestError("value or value_base64 is missing")

    return ImportItem(line.key, value, media_type, line.version or None, line.expires_at)


def _parse_other_object(members: Members, media_type: str, now_s: float, format_: Format) -> ImportItem | None:
    """Return the key in an object that is not a line of an export. Each step removes the members that it has used."""
    if "op" in members:
        raise RequestError("this has the member 'op', so it is an operation. To run operations, use `kvctl batch`")

    lower = _to_lower_case(members)  # the API of Consul writes "Key", not "key"
    is_marked = format_ == "consul" and not _ENCODING_MEMBERS.isdisjoint(lower)
    if is_marked and bytes(lower.get("base64", b"")) == b"false":
        raise RequestError(
            "the member 'base64' is false, but Consul's values are base64. Remove it, or use --format plain"
        )
    if format_ == "plain" or is_marked or "key" not in lower:
        return _apply_other_members(_take_item(members, media_type), members, now_s)

    item = _take_etcd_item(lower, media_type) if format_ == "etcd" else _take_consul_item(lower, media_type)
    return item and _apply_other_members(item, lower, now_s)


def _to_lower_case(members: Members) -> Members:
    return {name.lower(): member for name, member in members.items()}


def _take(members: Members, name: str, type_: Any) -> Any:
    """Remove a member, and return its value, or None if it is missing or null."""
    try:
        return json_decoder(type_ | None).decode(members.pop(name, b"null"))
    except msgspec.ValidationError as error:
        problem = f"must be {_FORMS[name]}" if name in _FORMS else f"is not valid: {error}"
        raise RequestError(f"the member {name!r} {problem}") from None


def _take_base64(members: Members, name: str) -> bytes:
    try:
        return _take(members, name, bytes) or b""
    except RequestError:
        raise RequestError(
            f"the {name} is not base64. If the file was decoded already, other entries are now stored wrongly: import"
            " the whole file again with --format plain --overwrite"
        ) from None


def _take_etcd_item(members: Members, media_type: str) -> ImportItem:
    """Return the key of etcd. etcd leaves out empty members, and its gRPC gateway writes numbers as text."""
    key = _take_base64(members, "key")
    value = _take_base64(members, "value")
    if _take(members, "lease", int | str) not in (None, 0, "0"):
        raise RequestError(
            "the key has a lease, and etcd does not export when that ends. Replace the member 'lease' by a 'ttl' in"
            " seconds, or remove it if the key should never expire"
        )

    for name in _ETCD_METADATA:
        members.pop(name, None)
    try:
        return ImportItem(key.decode(), value, media_type, decoded_as="etcd")
    except UnicodeDecodeError:
        raise RequestError("the name of a key must be UTF-8") from None


def _take_consul_item(members: Members, media_type: str) -> ImportItem | None:
    if "value" not in members:
        raise RequestError("the member 'value' is missing")
    key = _take(members, "key", str) or ""
    value = _take_base64(members, "value")
    flags = _take(members, "flags", int)

    if key.endswith("/") and not value:
        return None
    if _take(members, "session", str):
        raise RequestError("the key may end with its session. Remove the member 'Session' if it should never expire")

    for name in _CONSUL_METADATA:
        members.pop(name, None)
    return ImportItem(key, value, media_type, dropped=("flags",) if flags else (), decoded_as="Consul")


def _take_item(members: Members, media_type: str) -> ImportItem:
    """Return the key that the members of an export describe, together with Cloudflare's `base64`."""
    if "key" not in members:
        raise NoEntryError("the member 'key' is missing")

    known = {name: members.pop(name) for name in ExportLine.__struct_fields__ if name in members}
    if "version" in known and not bytes(known["version"]).startswith(b'"'):  # another system's version, such as 3
        members["version"] = known.pop("version")

    if _take(members, "base64", bool) and "value" in known and "value_base64" not in known:
        known["value_base64"] = known.pop("value")
        known.setdefault("media_type", Raw(_encode(media_type)))

    expires_at = _take(known, "expires_at", _Time)
    try:
        return replace(_line_to_item(_decode(_encode(known))), expires_at=expires_at)
    except msgspec.ValidationError as error:
        raise RequestError(str(error)) from None


def _apply_other_members(item: ImportItem, members: Members, now_s: float) -> ImportItem:
    """Return the item with the expiry in `members`, and with the names of the remaining members as dropped."""
    item = _apply_expiry(item, members, now_s)

    for name, member in members.items():
        words = _WORD_BOUNDARY.sub("_", name).lower()
        value = bytes(member).lower()
        if value in _UNSET_VALUES or (words in ("ttl", "pttl") and value == b"%d" % _NO_TTL):
            continue

        if _LIFETIME.search(words):
            raise RequestError(
                f"the member {name[:40]!r} may set a lifetime. Replace it by 'ttl' in seconds or by 'expires_at', or"
                " remove it"
            )
        if value in _TELLING_VALUES or (_MEANING.search(words) and value not in _PLAIN_VALUES):
            raise RequestError(
                f"the member {name[:40]!r} may change what is to be stored. Remove it, and give JSON as 'value', or"
                " bytes as 'value_base64' with a 'media_type'"
            )

    return replace(item, dropped=(*item.dropped, *(f"members {name[:40]!r}" for name in members)))


def _apply_expiry(item: ImportItem, members: Members, now_s: float) -> ImportItem:
    """Apply `ttl` as in `PUT /kv`, or Cloudflare's `expiration_ttl` or `expiration`."""
    numbers = {name: _take(members, name, float) for name in ("ttl", "expiration_ttl", "expiration")}
    if numbers["ttl"] == _NO_TTL:
        numbers["ttl"] = None
    given = {name: number for name, number in numbers.items() if number is not None}
    if not given:
        return item

    names = [*given, "expires_at"] if item.expires_at else [*given]
    if len(names) > 1:
        raise RequestError(f"the members {names[0]!r} and {names[1]!r} both set the lifetime. Remove one of them")

    ((name, seconds),) = given.items()
    if name == "expiration":
        if not _MIN_UNIX_TIME_S <= seconds <= now_s + MAX_TTL_S:
            raise RequestError(
                "the member 'expiration' must be a time in seconds since 1970. For a duration, use 'ttl'"
            )
        return replace(item, expires_at=datetime.fromtimestamp(seconds, UTC))

    if not 0 < seconds < _MIN_UNIX_TIME_S:
        raise RequestError(
            f"the member {name!r} must be a number of seconds above 0 and below {_MIN_UNIX_TIME_S:,}. For a time in"
            " seconds since 1970, use 'expiration'. Remove the member if the key should never expire"
        )
    return replace(item, expires_at=datetime.fromtimestamp(now_s + seconds, UTC), has_ttl=True)


def _fits_in_a_line(value: bytes) -> bool:
    """Return True if JSON can be read back from a line unchanged. White space around a value would be lost."""
    try:
        value.decode()
    except UnicodeDecodeError:
        return False
    return bool(value) and b"\n" not in value and b"\r" not in value and value.strip() == value
