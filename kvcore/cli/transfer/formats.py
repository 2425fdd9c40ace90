"""Decides in which format each entry of a file is, and refuses a file that is unclear.

The values of etcd and Consul are base64, but no member says so, and words such as "test" are valid base64 too. So the
content of a value never decides. The user names the format, unless the file is as these programs write it.
"""

import re
from collections.abc import Iterator
from itertools import chain
from typing import Final

from msgspec.structs import replace

from kvcore.cli.transfer.entries import Members, has_text, read_members
from kvcore.cli.transfer.reader import Format, Record, Source
from kvcore.errors import SettingsError

_FIRST_RECORDS: Final = 1000
_FIRST_CHARS: Final = 2 << 20

_KEYS_ONLY: Final = (
    "the first keys of etcd have no value, as after `etcdctl get --keys-only`. Export them without that option. If the"
    " values really are empty, add --empty-values"
)
UNCLEAR: Final = {
    "consul": (
        "it is unclear whether the values are base64, because some entries have Consul's member 'flags', but the file"
        " is not as Consul writes it. Add --format consul to decode them, or --format plain to store them as they are"
    ),
    "etcd": (
        "it is unclear whether the keys and values are base64, because the file has parts of etcd's output, such as"
        " 'mod_revision', but is not as `etcdctl get -w json` writes it. Add --format etcd to decode them, or --format"
        " plain to store them as they are"
    ),
}
_CONSUL_START: Final = '{\n\t\t"key": '
_NUMBER_OR_NULL: Final = re.compile(rb'"?[0-9.]+"?|null')


class FormatChooser:
    """Gives the records of one file their formats. The arguments are the options of the import."""

    def __init__(self, source: Source, format_: Format | None, database: str | None, *, empty_values: bool) -> None:
        self._source = source
        self._format = format_
        self._allows_empty_values = empty_values
        self._names_database = database is not None
        self._database = database
        self._writer: Format | None = None  # the program whose untouched output the file is

    def choose(self, records: Iterator[Record]) -> Iterator[Record]:
        """Return the records to import. The first ones are checked together, so that an unclear file writes nothing.

        Raises:
            SettingsError: the format is unclear, the file lacks its values, or its keys are from several databases.
        """
        first = _read_first(records)
        entries = [(record, read_members(record.text)) for record in first if record.format is None]
        self._writer = self._find_writer(*entries[0]) if entries else None
        self._check_values([members for _, members in entries if "key" in members])

        first = list(filter(None, map(self._choose_format, first)))
        for record in first:
            if record.problem in UNCLEAR.values():
                raise SettingsError(f"entry {record.number}: {record.problem}")
        return chain(iter(first), filter(None, map(self._choose_format, records)))  # `iter` frees the list at its end

    def _find_writer(self, record: Record, members: Members) -> Format | None:
        if self._source.form == "etcd":
            return "etcd"

        is_export = self._source.form == "array" and record.text.startswith(_CONSUL_START)
        is_from_api = "lockindex" in members
        return "consul" if _resembles(members) == "consul" and (is_export or is_from_api) else None

    def _check_values(self, entries: list[Members]) -> None:
        # etcd leaves out an empty value, so a single entry looks the same with and without --keys-only.
        has_value = any(bytes(members.get("value", b"null")) != b"null" for members in entries)
        if (self._format or self._writer) == "etcd" and entries and not (has_value or self._allows_empty_values):
            raise SettingsError(_KEYS_ONLY)

    def _choose_format(self, record: Record) -> Record | None:
        """Return a record with its format or its problem, or None if it belongs to a database that is not wanted."""
        members = read_members(record.text)
        format_ = self._format or record.format
        if not self._is_wanted(record, members, format_ or self._writer):
            return None

        if self._format and record.problem in UNCLEAR.values():  # a failed entry, whose format the user names now
            record = replace(record, problem="")
        if format_ is None and "key" in members and not record.problem:
            format_ = _resembles(members)
            if format_ != self._writer:
                return replace(record, problem=UNCLEAR[self._writer or format_ or ""])
        return record if format_ is None else replace(record, format=format_)

    def _is_wanted(self, record: Record, members: Members, format_: Format | None) -> bool:
        """Keys of different databases can have the same name, and only the last of them would be kept."""
        member = members.get("namespace") if format_ == "consul" else members.get("db") or members.get("database")
        if member is None:
            return True

        database = bytes(member).decode(errors="replace").strip('"')
        if self._database is None:
            self._database = database
        if database != self._database and not self._names_database:
            raise SettingsError(
                f"entry {record.number} is from the database {database[:40]!r}, and earlier entries are from"
                f" {self._database[:40]!r}. Import each database with --database and a --prefix of its own"
            )
        return database == self._database


def _resembles(members: Members) -> Format | None:
    """Return the program whose members an entry has. Other programs have them too, as memcached has `flags`."""
    if "create_revision" in members or "mod_revision" in members:
        return "etcd"
    has_flags = "flags" in members and _NUMBER_OR_NULL.fullmatch(members["flags"])
    return "consul" if has_flags and has_text(members) else None


def _read_first(records: Iterator[Record]) -> list[Record]:
    first = []
    chars = 0
    for record in records:
        first.append(record)
        chars += len(record.text)
        if len(first) == _FIRST_RECORDS or (chars > _FIRST_CHARS and len(first) > 1):
            break
    return first
