"""What an entry means if only its neighbours can tell. The first entries of a file decide that."""

from collections.abc import Iterator
from itertools import chain
from typing import Final

from msgspec.structs import replace

from kvcore.cli.transfer.entries import has_text, is_from_etcd, may_be_from_consul, read_members
from kvcore.cli.transfer.reader import Record
from kvcore.errors import SettingsError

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
_MIXED_FLAGS: Final = (
    "only some entries have the member 'flags', which marks the base64 values of Consul. If the values are base64, add"
    ' "flags": 0 to all entries. Otherwise remove that member'
)


def settle_format(records: Iterator[Record]) -> Iterator[Record]:
    """Return the records, each with all that it needs to be understood alone, as in a file of failed entries.

    Raises:
        SettingsError: the file lacks its values, or it is unclear whether they are base64.
    """
    first = _read_first(records)
    entries = [read_members(record.text) for record in first]
    records = chain(iter(first), records)  # an iterator lets go of its list at the end

    # etcd leaves out an empty value, so a single entry looks the same with and without --keys-only.
    from_etcd = [members for members in entries if is_from_etcd(members)]
    if from_etcd and not any("value" in members for members in from_etcd):
        raise SettingsError(_KEYS_ONLY)

    # Without `flags`, an entry of Consul looks like any other key with a text.
    has_flags = ["flags" in members and may_be_from_consul(members) for members in entries if has_text(members)]
    with_flags, without_flags = has_flags.count(True), has_flags.count(False)
    if 0 < with_flags < without_flags:
        raise SettingsError(_MIXED_FLAGS)
    if with_flags:
        return map(_add_flags, records)
    return map(_refuse_flags, records) if without_flags else records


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
    return replace(record, problem=_MIXED_FLAGS) if "flags" in members and may_be_from_consul(members) else record
