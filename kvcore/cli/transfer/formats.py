"""What an entry means if only its neighbours can tell. The first entries of a file decide that.

The values of etcd and Consul are base64, but no member says so, and words such as "test" are valid base64 too. So an
import decodes a file only if it has the form that these programs write. If a program such as jq has changed that form,
the file must also decode to text, which words rarely do. Any other file with their members is refused.
"""

from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Final

from msgspec.structs import replace

from kvcore.cli.transfer.entries import Members, has_text, is_from_etcd, may_be_from_consul, read_members
from kvcore.cli.transfer.reader import Record, Source, read_records
from kvcore.errors import SettingsError
from kvcore.wire.decoding import json_decoder

_FIRST_RECORDS: Final = 1000
_FIRST_CHARS: Final = 2 << 20

_KEYS_ONLY: Final = (
    "the first keys of etcd have no value, as after `etcdctl get --keys-only`. Export them without that option. If the"
    " values really are empty, pass the file through `jq '.kvs[].value //= \"\"'`"
)
_UNLIKE_CONSUL: Final = (
    "the other entries are from Consul, whose values are base64, but this one has a member that Consul does not know."
    " Remove that member, or say what the value is with the member 'base64'"
)
_UNCLEAR_FLAGS: Final = (
    "the member 'flags' may mean that the value is base64, but this file is not as `consul kv export` writes it. Add"
    " \"base64\": true or false to each entry, as `jq -c '.base64 = false'` does, or `'.[].base64 = false'` for an array"
)
_UNCLEAR_REVISIONS: Final = (
    "the member 'create_revision' or 'mod_revision' may mean that the key and the value are base64, but this file is not"
    " as `etcdctl get -w json` writes it. Import that output, or remove these members if nothing is base64"
)
_CONSUL_START: Final = '{\n\t\t"key": '


def read_settled_records(source: Source) -> Iterator[Record]:
    """Return the records of a file, each with all that it needs to be understood alone, as in a file of failed entries.

    Raises:
        SettingsError: the file lacks its values, or it is unclear whether they are base64.
    """
    records = read_records(source)
    first = _read_first(records)
    entries = [read_members(record.text) for record in first]
    records = chain(iter(first), records)  # an iterator lets go of its list at the end

    # etcd leaves out an empty value, so a single entry looks the same with and without --keys-only.
    from_etcd = [members for members in entries if is_from_etcd(members)]
    if from_etcd and not any("value" in members for members in from_etcd):
        raise SettingsError(_KEYS_ONLY)
    if source.form != "etcd" and not _decode_to_text(from_etcd, ("key", "value")):
        raise SettingsError(f"entry {first[entries.index(from_etcd[0])].number}: {_UNCLEAR_REVISIONS}")

    # Without `flags`, an entry of Consul looks like any other key with a text.
    texts = [members for members in entries if has_text(members)]
    flagged = [members for members in texts if "flags" in members and may_be_from_consul(members)]
    if not flagged:
        return map(_refuse_flags, records)

    record = first[entries.index(flagged[0])]
    has_order = source.form == "array" and list(flagged[0])[:3] == ["key", "flags", "value"]
    is_export = has_order and (record.text.startswith(_CONSUL_START) or _decode_to_text(flagged, ("value",)))
    is_from_api = "lockindex" in flagged[0]
    if 2 * len(flagged) < len(texts) or not (is_export or is_from_api):
        raise SettingsError(f"entry {record.number}: {_UNCLEAR_FLAGS}")
    return map(_add_flags, records)


def check_again(record: Record, reason: str) -> Record:
    """Return an entry that has failed for `reason`, with its problem if its former neighbours still make it unclear."""
    if reason == _UNCLEAR_FLAGS:
        return _refuse_flags(record)
    return _add_flags(record) if reason == _UNLIKE_CONSUL else record


def _decode_to_text(entries: Iterable[Members], names: tuple[str, ...]) -> bool:
    """Return True if these members of all entries are missing, null, or the base64 of UTF-8."""
    decode = json_decoder(bytes | None).decode
    try:
        for members in entries:
            for name in names:
                (decode(members.get(name, b"null")) or b"").decode()
    except ValueError:
        return False
    return True


def _read_first(records: Iterator[Record]) -> list[Record]:
    first = []
    chars = 0
    for record in records:
        first.append(record)
        chars += len(record.text)
        if len(first) == _FIRST_RECORDS or (chars > _FIRST_CHARS and len(first) > 1):
            break
    return first


def _add_flags(record: Record) -> Record:
    members = read_members(record.text)
    if not has_text(members):
        return record
    if not may_be_from_consul(members):
        return replace(record, problem=_UNLIKE_CONSUL)
    return record if "flags" in members else replace(record, text='{"flags": 0, ' + record.text.removeprefix("{"))


def _refuse_flags(record: Record) -> Record:
    if '"flags"' not in record.text:  # spares nearly all entries a second parsing
        return record
    members = read_members(record.text)
    return replace(record, problem=_UNCLEAR_FLAGS) if "flags" in members and may_be_from_consul(members) else record
