"""Reading the strings and hashes of a live Redis or Valkey.

Each page of SCAN takes three steps: the types of its keys, their sizes, and then the values with their expiry times.
The sizes divide the last step into groups, so that neither kvctl nor Redis must buffer a thousand large values. Hashes
take a fourth step, which reads the TTLs of their fields.

The reader needs no transaction and no script, so it works on a replica and for a user with only `+@read`. In return, a
key can vanish or change its type between two steps. Source for the replies: https://redis.io/docs/latest/commands/.
"""

import re
import time
from collections import Counter
from collections.abc import Iterator
from typing import Any, Final

import msgspec

from kvcore.cli._output import print_message
from kvcore.cli.transfer.entries import OCTET_STREAM, ImportItem
from kvcore.cli.transfer.importer import Batch
from kvcore.cli.transfer.redis_connection import RedisConnection, ReplyError
from kvcore.cli.transfer.writer import Result
from kvcore.errors import RequestError, SettingsError, unwrap
from kvcore.model import JSON, to_datetime
from kvcore.wire.validation.entries import check_expiry, detect_media_type

_PAGE_KEYS: Final = 1000
_MAX_GROUP_BYTES: Final = 2 << 20
_MAX_READS: Final = 3
"""How often a key is read if it keeps changing between two steps."""
_READ_COMMANDS: Final = {b"string": "GET", b"hash": "HGETALL"}
_NO_EXPIRY: Final = -1
_NO_KEY: Final = -2
"""The replies for the TTL of a key, and for that of a field."""
_UNKNOWN_COMMAND: Final = re.compile("(unknown|unsupported) command|not supported", re.IGNORECASE)
_MAX_MASTER_SILENCE_S: Final = 15
"""By default a master pings every 10 s. A replica calls a silent link "up" for 60 s (redis.conf, `repl-timeout`)."""


class RedisReader:
    """Reads the keys that match the glob `pattern` as items, and puts `prefix` before their names.

    With `raw`, each string keeps its bytes, and hashes are skipped.

    Attributes:
        skipped_types: The number of keys of each type that is not imported, such as "list".

    Raises:
        SettingsError: from all methods, if the connection fails or Redis refuses a command that the reader needs.
    """

    def __init__(self, redis: RedisConnection, *, pattern: str, prefix: str, raw: bool, max_value_bytes: int) -> None:
        self._redis = redis
        self._pattern = pattern
        self._prefix = prefix
        self._raw = raw
        self._imported_types = {b"string"} if raw else set(_READ_COMMANDS)
        self._max_value_bytes = max_value_bytes
        self._expiry_command = ""
        self._has_field_ttls = True  # from Redis 7.4 and Valkey 9 on
        self.skipped_types: Counter[str] = Counter()

    def check_server(self) -> None:
        """Refuse a server that may not have all keys, or that has several databases of which the URL names none."""
        # A read-only user may not call INFO, and servers before Redis 6 have neither users nor HELLO.
        info, hello = self._redis.run([("INFO",), ("HELLO", 2)])
        text = "" if isinstance(info, ReplyError) else info.decode(errors="replace")
        info_fields = dict(re.findall(r"^(\w+):(\S*)", text, re.MULTILINE))
        hello_fields = _pair_up(hello) if isinstance(hello, list) else {}

        mode = hello_fields.get(b"mode", b"").decode() or info_fields.get("redis_mode")
        if mode == "sentinel":
            raise SettingsError(f"{self._redis.name} is a Sentinel. Use the URL of the master or of a replica")
        if mode == "cluster":
            raise SettingsError(
                f"{self._redis.name} belongs to a Redis Cluster, so it has only a part of the keys. For each master,"
                " save an RDB file with `redis-cli --rdb`, load that file into a temporary Redis, and import from there"
            )

        if hello_fields.get(b"role") == b"replica" or info_fields.get("role") == "slave":
            _check_replica(info_fields)

        # INFO has a line such as "db0:keys=5,..." for each database that has keys.
        numbers = [name.removeprefix("db") for name in info_fields if re.fullmatch(r"db\d+", name)]
        others = ", ".join(f"database {number}" for number in numbers if int(number) != self._redis.database)
        if others:
            scope = f"this reads database {self._redis.database}, but not the keys in {others}"
            if not self._redis.names_database:
                raise SettingsError(f"{scope}. Import each database by its number: add ?db=0 to the URL, and so on")
            print_message(scope)

    def count_keys(self) -> int | None:
        """Return how many keys there are to read, or None if that is not known."""
        count = self._redis.call("DBSIZE")
        return count if self._pattern == "*" and isinstance(count, int) else None

    def read_batches(self) -> Iterator[Batch[bytes]]:
        """Yield the names of the keys, each with its item, or with the reason why it has none.

        If Redis shrinks its table meanwhile, SCAN can return a key on two pages. The key is then read twice, because
        remembering all names would take memory without a bound.
        """
        cursor = b"0"
        while True:
            cursor, names = unwrap(self._redis.call("SCAN", cursor, "MATCH", self._pattern, "COUNT", _PAGE_KEYS))
            yield from self._read_keys(names, reads=1)
            if cursor == b"0":
                return

    def _read_keys(self, names: list[bytes], reads: int) -> Iterator[Batch[bytes]]:
        """Yield these keys in batches of limited size, and last a batch of those that are gone, forbidden or too large.

        `reads` is the number of this attempt. A key is read again if it changes its type or loses a field meanwhile.
        """
        types, unread = self._read_types(names)

        group: dict[bytes, bytes] = {}
        group_bytes = 0
        for name, size in self._read_sizes(types).items():
            if size > self._max_value_bytes:
                message = f"the value has more than {self._max_value_bytes} bytes (limits.max_value_bytes)"
                unread.append((name, RequestError(message)))
                continue

            if group and group_bytes + size > _MAX_GROUP_BYTES:
                yield from self._read_values(group, reads)
                group = {}
                group_bytes = 0
            group[name] = types[name]
            group_bytes += size

        if group:
            yield from self._read_values(group, reads)
        if unread or not group:  # even an empty batch lets the caller show its progress
            yield unread

    def _read_types(self, names: list[bytes]) -> tuple[dict[bytes, bytes], Batch[bytes]]:
        """Return the types of the keys to import, and the results of the keys that are gone or forbidden."""
        replies = dict(zip(names, self._redis.run(("TYPE", name) for name in names), strict=True))

        types: dict[bytes, bytes] = {}
        batch: Batch[bytes] = []
        for name, reply in replies.items():
            if isinstance(reply, ReplyError):
                if not reply.is_denied:
                    raise reply
                batch.append((name, reply))  # SCAN also returns the keys that the user's ACL does not cover
            elif reply in self._imported_types:
                types[name] = reply
            elif reply == b"none":
                batch.append((name, "expired"))
            else:
                self.skipped_types[reply.decode()] += 1
        return types, batch

    def _read_sizes(self, types: dict[bytes, bytes]) -> dict[bytes, int]:
        """Return the size of each value in bytes. A size within the limit may be an estimate."""
        replies = self._redis.run(
            ("STRLEN", name) if kind == b"string" else ("MEMORY", "USAGE", name, "SAMPLES", 1000)
            for name, kind in types.items()
        )

        sizes = {}
        for (name, kind), reply in zip(types.items(), replies, strict=True):
            if kind == b"string":
                # If the type has changed meanwhile, `_read_values` notices that too, and reads the key again.
                sizes[name] = 0 if _has_other_type(reply) else unwrap(reply)
            elif isinstance(reply, int) and reply <= self._max_value_bytes:
                sizes[name] = reply
            else:  # MEMORY USAGE includes Redis's overhead, and old or managed servers lack the command
                sizes[name] = self._measure_hash(name)
        return sizes

    def _measure_hash(self, name: bytes) -> int:
        """Return the bytes in a hash, but stop counting at the limit. HGETALL of a huge hash would block Redis."""
        cursor = b"0"
        size = 0
        while size <= self._max_value_bytes:
            reply = self._redis.call("HSCAN", name, cursor, "COUNT", 32)
            if _has_other_type(reply):
                break

            cursor, fields_and_values = unwrap(reply)
            size += sum(map(len, fields_and_values))
            if cursor == b"0":
                break
        return size

    def _read_values(self, types: dict[bytes, bytes], reads: int) -> Iterator[Batch[bytes]]:
        """Yield a batch with the keys in `types`. Keys that have changed meanwhile are read again, in later batches."""
        if not self._expiry_command:  # only Redis 7 and later tell the exact time
            is_old = isinstance(self._redis.call("PEXPIRETIME", next(iter(types))), ReplyError)
            self._expiry_command = "PTTL" if is_old else "PEXPIRETIME"

        replies = self._redis.run(
            (command, name) for name, kind in types.items() for command in (_READ_COMMANDS[kind], self._expiry_command)
        )
        now_ms = int(time.time() * 1000)

        # The replies alternate between the value of a key and its expiry.
        values = dict(zip(types, replies[::2], strict=True))
        expiries = dict(zip(types, replies[1::2], strict=True))
        field_ttls = self._read_field_ttls(values)

        batch: Batch[bytes] = []
        changed = []
        for name, value in values.items():
            ttls = field_ttls.get(name, {})
            expiring_fields = [field for field, ttl in ttls.items() if ttl >= 0]
            # A field that is gone may have expired, so the value that was read must not be kept for ever.
            has_changed = _has_other_type(value) or _NO_KEY in ttls.values()
            if expiring_fields:
                batch.append((name, _field_ttl_error(expiring_fields[0])))
            elif not has_changed:
                batch.append((name, self._build_item(name, unwrap(value), unwrap(expiries[name]), now_ms)))
            elif reads < _MAX_READS:
                changed.append(name)
            else:
                batch.append((name, RequestError("it keeps changing its type or losing fields")))

        yield batch
        if changed:
            yield from self._read_keys(changed, reads + 1)

    def _read_field_ttls(self, values: dict[bytes, Any]) -> dict[bytes, dict[bytes, int]]:
        """Return the TTL of each field of the hashes among `values`, or nothing if the server has no such TTLs."""
        hashes = {name: value[::2] for name, value in values.items() if isinstance(value, list) and value}
        if not (hashes and self._has_field_ttls):
            return {}

        replies = self._redis.run(("HTTL", name, "FIELDS", len(fields), *fields) for name, fields in hashes.items())
        if isinstance(replies[0], ReplyError) and _UNKNOWN_COMMAND.search(str(replies[0])):
            self._has_field_ttls = False
            return {}

        ttls = {}
        for (name, fields), reply in zip(hashes.items(), replies, strict=True):
            is_gone = not reply or _has_other_type(reply)
            ttls[name] = dict.fromkeys(fields, _NO_KEY) if is_gone else dict(zip(fields, unwrap(reply), strict=True))
        return ttls

    def _build_item(
        self, name: bytes, value: bytes | list[bytes] | None, expiry: int, now_ms: int
    ) -> ImportItem | Result:
        """Return the item for a key of Redis, or "expired", or the error that prevents its import."""
        # If the key is gone, the reply for a string is None, and the reply for a hash is an empty list.
        if value is None or value == [] or expiry == _NO_KEY:
            return "expired"

        expires_at_ms = None
        if expiry != _NO_EXPIRY:
            # PTTL returns the remaining milliseconds, and PEXPIRETIME a Unix time in milliseconds.
            expires_at_ms = now_ms + expiry if self._expiry_command == "PTTL" else expiry
            if expires_at_ms <= now_ms:
                return "expired"

        try:
            key = self._prefix + name.decode()
            check_expiry(expires_at_ms, now_ms)
            data, media_type = self._convert_string(value) if isinstance(value, bytes) else (_convert_hash(value), JSON)
        except UnicodeDecodeError:
            return RequestError("the name of a key must be UTF-8")
        except RequestError as error:
            return error

        has_ttl = expires_at_ms is not None and self._expiry_command == "PTTL"
        return ImportItem(key, data, media_type, expires_at=to_datetime(expires_at_ms), has_ttl=has_ttl)

    def _convert_string(self, value: bytes) -> tuple[bytes, str]:
        """Return the value to store and its media type. JSON is never encoded again, so numbers keep all digits."""
        media_type = detect_media_type(value)
        if self._raw or media_type == JSON:
            return value, media_type

        try:
            text = value.decode()
        except UnicodeDecodeError:
            return value, OCTET_STREAM

        quoted = msgspec.json.encode(text)
        if len(quoted) > self._max_value_bytes:  # escapes can make text six times as long
            return value, "text/plain; charset=utf-8"
        return quoted, JSON


def _check_replica(info_fields: dict[str, str]) -> None:
    """Raise SettingsError unless INFO shows that a replica follows its master."""
    link = info_fields.get("master_link_status")
    silence_s = int(info_fields.get("master_last_io_seconds_ago", 0))

    if link is None:
        problem = "cannot tell whether this replica is current, because it refuses INFO (allow it with +info)"
    elif link != "up":
        problem = "this replica has no link to its master"
    elif silence_s > _MAX_MASTER_SILENCE_S:
        problem = f"this replica has not heard from its master for {silence_s} s"
    else:
        return
    raise SettingsError(
        f"{problem}, so keys may be old or missing. Import from the master. If the master is gone for good, first make"
        " this replica a master with REPLICAOF NO ONE"
    )


def _field_ttl_error(field: bytes) -> RequestError:
    return RequestError(
        f"the field {field.decode(errors='replace')!r} has a TTL of its own, and in kvcore only a whole key can expire."
        " Delete the field, or remove its TTL with HPERSIST"
    )


def _convert_hash(reply: list[bytes]) -> bytes:
    try:
        return msgspec.json.encode(_pair_up([part.decode() for part in reply]))
    except UnicodeDecodeError:
        raise RequestError("the hash has a binary field, which a JSON object cannot hold") from None


def _pair_up(reply: list[Any]) -> dict[Any, Any]:
    return dict(zip(reply[::2], reply[1::2], strict=True))


def _has_other_type(reply: object) -> bool:
    return isinstance(reply, ReplyError) and "WRONGTYPE" in str(reply)
