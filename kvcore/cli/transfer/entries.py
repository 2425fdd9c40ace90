"""A key and its value as one JSON object: a line of an export, or an entry from an export of etcd or Consul.

A JSON value is copied into the line as it was written, so numbers keep all digits. All other values are in base64.

etcd and Consul also use base64. Their entries are recognized by the members that they always have. Sources:
`etcdctl get -w json` of etcd 3.5, and `command/kv/impexp` and `api/kv.go` of Consul.
"""

import json
from datetime import datetime
from typing import Annotated, Any, Final

import msgspec
from msgspec import UNSET, Meta, Raw, UnsetType

from kvcore.client import Value
from kvcore.errors import RequestError
from kvcore.model import JSON
from kvcore.wire.decoding import convert, json_decoder

OCTET_STREAM: Final = "application/octet-stream"


class ImportItem(msgspec.Struct, frozen=True, gc=False):
    """A key to be imported.

    `version` and `expires_at` come from the file. `dropped` names what kvcore cannot store, such as "leases".
    """

    key: str
    value: bytes
    media_type: str
    version: str | None = None
    expires_at: datetime | None = None
    dropped: tuple[str, ...] = ()


class ExportLine(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True, gc=False):
    """A line of an export."""

    key: str
    value: Raw | UnsetType = UNSET
    value_base64: bytes | UnsetType = UNSET
    media_type: str | UnsetType = UNSET
    version: str | UnsetType = UNSET
    expires_at: Annotated[datetime, Meta(tz=True)] | None = None


class EtcdEntry(msgspec.Struct, frozen=True):
    """A key of etcd. Empty members are left out, and the gRPC gateway writes numbers as text."""

    key: bytes
    value: bytes = b""
    lease: int | str = 0


class ConsulEntry(msgspec.Struct, frozen=True):
    """A key of Consul."""

    key: str
    value: bytes | None
    flags: int


_ETCD_MEMBERS: Final = frozenset(("key", "create_revision", "mod_revision", "version"))
_CONSUL_MEMBERS: Final = frozenset(("key", "flags", "value"))
_ALL_CONSUL_MEMBERS: Final = _CONSUL_MEMBERS.union(
    ("createindex", "modifyindex", "lockindex", "session", "namespace", "partition")
)
_encode: Final = msgspec.json.Encoder().encode
_decode: Final = json_decoder(ExportLine).decode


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


def parse_item(entry: str, media_type: str = OCTET_STREAM) -> ImportItem:
    """Return the key in an entry. Values from etcd and Consul have no media type, so they get `media_type`.

    Raises:
        RequestError: the entry is not valid; the message says why.
    """
    try:
        data = entry.encode()
        try:
            return _line_to_item(_decode(data))
        except msgspec.ValidationError:
            # The entry is not a line of `kvctl export`, so try the other formats.
            return _parse_etcd_or_consul(json.loads(data), media_type) or _parse_other_object(data)
    except UnicodeError:
        raise RequestError("this is not valid UTF-8") from None
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise RequestError(str(error)) from None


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


def _parse_etcd_or_consul(entry: Any, media_type: str) -> ImportItem | None:
    """Return the key in an entry of etcd or Consul, or None if it is neither."""
    if not isinstance(entry, dict):
        return None

    members = {name.lower(): member for name, member in entry.items()}  # the API of Consul writes "Key", not "key"
    if members.keys() >= _ETCD_MEMBERS:
        etcd = convert(members, EtcdEntry)
        return ImportItem(etcd.key.decode(), etcd.value, media_type, dropped=("leases",) if int(etcd.lease) else ())

    # Other programs have `flags` too, as memcached does. Decoding their values from base64 would change them.
    has_consul_members = _CONSUL_MEMBERS <= members.keys() <= _ALL_CONSUL_MEMBERS
    has_consul_types = type(members.get("flags")) is int and isinstance(members.get("value"), str | None)
    if has_consul_members and has_consul_types:
        consul = convert(members, ConsulEntry)
        return ImportItem(consul.key, consul.value or b"", media_type, dropped=("flags",) if consul.flags else ())
    return None


def _parse_other_object(data: bytes) -> ImportItem:
    """Return the key in an object that has more members than a line of an export. The item names them as dropped."""
    members = json_decoder(dict[str, Raw]).decode(data)
    known = {name: raw for name, raw in members.items() if name in ExportLine.__struct_fields__}
    if "version" in known and not bytes(known["version"]).startswith(b'"'):  # another system's version, such as 3
        del known["version"]

    item = _line_to_item(_decode(_encode(known)))
    dropped = tuple(f"members {name[:40]!r}" for name in members if name not in known)
    return msgspec.structs.replace(item, dropped=dropped)


def _fits_in_a_line(value: bytes) -> bool:
    """Return True if JSON can be read back from a line unchanged. White space around a value would be lost."""
    try:
        value.decode()
    except UnicodeDecodeError:
        return False
    return bool(value) and b"\n" not in value and b"\r" not in value and value.strip() == value
