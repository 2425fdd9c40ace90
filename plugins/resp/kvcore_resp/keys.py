"""The commands that delete, rename and expire keys. https://redis.io/docs/latest/commands/ defines what each does."""

import math
from collections.abc import Sequence

from kvcore.plugin import Draft, Write
from kvcore_resp.operations import (
    MISSING_CONDITIONS,
    Database,
    KeyOperation,
    arity_error,
    build_put,
    now_ms,
    parse_integer,
    resolve_expiry,
)
from kvcore_resp.replies import OK, CommandError, MissingFeatureError, Reply, quote


def delete(database: Database, *names: bytes) -> KeyOperation:
    """`DEL key [key …]` and `UNLINK`."""
    return _delete_all([database.key(name) for name in dict.fromkeys(names)])


def _delete_all(keys: Sequence[str]) -> KeyOperation:
    def apply(draft: Draft) -> Reply:
        # Even a missing key gets a tombstone, which stops an older write that is still on its way to the store.
        count = sum(map(draft.exists, keys))
        draft.write(*map(Write, keys))
        return count

    return KeyOperation(keys, apply, is_blind=True, for_part=_delete_all)


def delex(database: Database, name: bytes, *condition: bytes) -> KeyOperation:
    """`DELEX key [IFEQ value]`."""
    if not condition:
        return delete(database, name)
    if len(condition) != 2:
        raise arity_error("delex")

    key = database.key(name)
    option, expected = condition
    if option.upper() in MISSING_CONDITIONS:
        raise MissingFeatureError("of the conditions of DELEX, kvcore has only IFEQ", b"delex", option)
    if option.upper() != b"IFEQ":
        raise CommandError("Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE")

    def apply(draft: Draft) -> Reply:
        current = draft.get(key)
        if current is None or current.value != expected:
            return 0
        draft.write(Write(key))
        return 1

    return KeyOperation([key], apply, [key])


def exists(database: Database, *names: bytes) -> KeyOperation:
    """`EXISTS key [key …]` and `TOUCH`, because kvcore keeps no time of the last access."""
    keys = list(map(database.key, names))
    return KeyOperation(keys, lambda draft: sum(draft.get(key) is not None for key in keys))


def type_(database: Database, name: bytes) -> KeyOperation:
    """`TYPE key`."""
    key = database.key(name)
    return KeyOperation([key], lambda draft: "none" if draft.get(key) is None else "string")


def rename(database: Database, old_name: bytes, new_name: bytes) -> KeyOperation:
    """`RENAME key newkey`."""
    source = database.key(old_name)
    target = database.key(new_name)

    def apply(draft: Draft) -> Reply:
        current = draft.get(source)
        if current is None:
            raise CommandError("no such key")
        if source != target:
            draft.write(build_put(target, current, current.expires_at_ms, draft.now_ms), Write(source))
        return OK

    return KeyOperation([source, target], apply, [source])


def renamenx(database: Database, old_name: bytes, new_name: bytes) -> KeyOperation:
    """`RENAMENX key newkey`."""
    renaming = rename(database, old_name, new_name)
    source, target = renaming.keys

    def apply(draft: Draft) -> Reply:
        if draft.get(source) is not None and draft.get(target) is not None:
            return 0
        renaming.apply(draft)
        return 1

    return KeyOperation(renaming.keys, apply, renaming.value_keys)


def expire(command: str, unit: bytes, database: Database, name: bytes, time: bytes, *words: bytes) -> KeyOperation:
    """`EXPIRE key s [NX | XX | GT | LT]`, `PEXPIRE`, `EXPIREAT` and `PEXPIREAT`."""
    key = database.key(name)
    options = _parse_expire_options(words)
    amount = parse_integer(time)
    resolve_expiry(command, unit, amount, now_ms())  # so that `MULTI` refuses an expiry beyond kvcore's limit

    def apply(draft: Draft) -> Reply:
        new_ms = resolve_expiry(command, unit, amount, draft.now_ms)
        current = draft.get(key)
        if current is None:
            return 0

        old_ms = current.expires_at_ms or math.inf
        holds = {b"NX": old_ms == math.inf, b"XX": old_ms < math.inf, b"GT": new_ms > old_ms, b"LT": new_ms < old_ms}
        if not all(holds[option] for option in options):
            return 0

        draft.write(build_put(key, current, new_ms, draft.now_ms))
        return 1

    return KeyOperation([key], apply, [key], hides_values=True)


def _parse_expire_options(words: Sequence[bytes]) -> set[bytes]:
    for word in words:
        if word.upper() not in (b"NX", b"XX", b"GT", b"LT"):
            raise CommandError(f"Unsupported option {quote(word)[1:-1]}")

    options = {word.upper() for word in words}
    if b"NX" in options and len(options) > 1:
        raise CommandError("NX and XX, GT or LT options at the same time are not compatible")
    if options >= {b"GT", b"LT"}:
        raise CommandError("GT and LT options at the same time are not compatible")
    return options


def persist(database: Database, name: bytes) -> KeyOperation:
    """`PERSIST key`."""
    key = database.key(name)

    def apply(draft: Draft) -> Reply:
        current = draft.get(key)
        if current is None or current.expires_at_ms is None:
            return 0
        draft.write(build_put(key, current, None, draft.now_ms))
        return 1

    return KeyOperation([key], apply, [key], hides_values=True)


def ttl(unit_ms: int, database: Database, name: bytes, *, is_absolute: bool = False) -> KeyOperation:
    """`TTL key`, `PTTL`, `EXPIRETIME` and `PEXPIRETIME`. A missing key gives -2, and a key without an expiry -1."""
    key = database.key(name)

    def apply(draft: Draft) -> Reply:
        current = draft.get(key)
        if current is None:
            return -2
        if current.expires_at_ms is None:
            return -1

        time_ms = current.expires_at_ms if is_absolute else max(0, current.expires_at_ms - draft.now_ms)
        return (time_ms + unit_ms // 2) // unit_ms

    return KeyOperation([key], apply)
