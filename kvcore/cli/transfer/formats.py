"""Decides in which format each entry of a file is, and refuses a file that is unclear.

The values of etcd and Consul are base64, but no member says so, and words such as "test" are valid base64 too. So the
content of a value never shows that it is encoded. The user names the format, unless the file is as these programs
write it.
"""

import re
from collections.abc import Iterator
from itertools import chain
from typing import Final

from msgspec.structs import replace

from kvcore.cli.transfer.entries import Members, has_base64, has_text, read_members
from kvcore.cli.transfer.reader import Format, Record, Source
from kvcore.errors import SettingsError

_FIRST_RECORDS: Final = 1000
_FIRST_CHARS: Final = 2 << 20
_MAX_LISTED_DATABASES: Final = 16

_KEYS_ONLY: Final = (
    "the first keys of etcd have no value, as after `etcdctl get --keys-only`. Export them without that option. If the"
    " values really are empty, add --empty-values"
)
_UNCLEAR: Final = {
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
_TELLING_MEMBER: Final = re.compile(r'"(?:flags|db|database|create_revision|mod_revision)"', re.IGNORECASE)
_NUMBER_OR_NULL: Final = re.compile(rb'"?[0-9.]+"?|null')


class FormatChooser:
    """Gives the records of one file their formats. The arguments are the options of the import."""

    def __init__(self, source: Source, format_: Format | None, database: str | None, *, empty_values: bool) -> None:
        self._source = source
        self._format = format_
        self._wanted_database = database
        self._allows_empty_values = empty_values
        self._databases: set[str] = set()  # "" stands for the entries that name none
        self._writer: Format | None = None  # the program whose untouched output the file is

    def choose(self, records: Iterator[Record]) -> Iterator[Record]:
        """Yield the records to import. The first ones are checked together, so that an unclear file writes nothing.

        Raises:
            SettingsError: the format is unclear, the file lacks its values, or its keys are from several databases.
        """
        first = _read_first(records)
        self._inspect([record for record in first if record.format is None])

        first = list(filter(None, map(self._choose_format, first)))
        for record in first:
            if record.is_unclear:
                raise SettingsError(f"entry {record.number}: {record.problem}")
        chosen = chain(iter(first), filter(None, map(self._choose_format, records)))
        del first  # the iterator lets go of the list at its end
        try:
            yield from chosen
        except SettingsError as error:
            raise SettingsError(f"{error}. The import may have written the keys before this entry") from None

        if self._databases and self._wanted_database not in (None, *self._databases):
            raise SettingsError(f"no entry is from that database. The file has {self._list_databases()}")

    def _inspect(self, first: list[Record]) -> None:
        """Find out which program has written the file, and refuse a wrong format or keys of etcd without values."""
        entries = [read_members(record.text) for record in first]
        if self._source.form == "etcd":
            self._writer = "etcd"
        elif self._source.form == "array" and first and _resembles(entries[0]) == "consul":
            is_from_api = "lockindex" in entries[0]
            self._writer = "consul" if is_from_api or first[0].text.startswith(_CONSUL_START) else None

        other: Format = "etcd" if self._format == "consul" else "consul"
        if self._format in ("consul", "etcd") and other in map(_resembles, entries):
            raise SettingsError(
                f"the entries have members of another program than {self._format}. Use --format {other}"
            )

        # etcd leaves out an empty value, so a single entry looks the same with and without --keys-only.
        values = [bytes(members.get("value", b"null")) for members in entries if "key" in members]
        if (self._format or self._writer) == "etcd" and set(values) == {b"null"} and not self._allows_empty_values:
            raise SettingsError(_KEYS_ONLY)

    def _choose_format(self, record: Record) -> Record | None:
        """Return a record with its format or its problem, or None if it belongs to a database that is not wanted."""
        named = self._format or record.format
        is_ordinary = not (named or self._writer or self._wanted_database) and self._databases == {""}
        if is_ordinary and not _TELLING_MEMBER.search(record.text):  # spares nearly all entries a second parsing
            return record

        members = read_members(record.text)
        if "key" not in members:
            return record
        if not self._is_wanted(record, _find_database(members, named or self._writer)):
            return None

        if named:
            problem = "" if record.is_unclear else record.problem
            return replace(record, format=named, problem=problem, is_unclear=False)
        resembled = _resembles(members)
        suspected = self._writer or resembled
        if suspected and (resembled != self._writer or not has_base64(members, suspected)):
            return replace(record, problem=_UNCLEAR[suspected], is_unclear=True)
        return replace(record, format=resembled)

    def _is_wanted(self, record: Record, database: str) -> bool:
        """Keys of different databases can have the same name, and only the last of them would be kept."""
        if len(self._databases) < _MAX_LISTED_DATABASES or database == self._wanted_database:
            self._databases.add(database)
        if self._wanted_database is None and len(self._databases) > 1:
            raise SettingsError(
                f"entry {record.number}: the file has keys of several databases, such as {self._list_databases()}."
                " Import each with --database and a --prefix of its own"
            )
        return self._wanted_database in (None, database)

    def _list_databases(self) -> str:
        return ", ".join(repr(name[:40]) for name in sorted(self._databases))


def _find_database(members: Members, format_: Format | None) -> str:
    names = ("partition", "namespace") if format_ == "consul" else ("db", "database")
    texts = (bytes(members.get(name, b"null")).decode(errors="replace") for name in names)
    return "/".join(text.strip('"') for text in texts if text != "null")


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
