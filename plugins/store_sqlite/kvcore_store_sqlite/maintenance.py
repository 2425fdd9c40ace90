"""Checks, backs up, restores and repairs a database file, for `kvctl sqlite`."""

import os
from contextlib import ExitStack
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Final

import typer

from kvcore.plugin import (
    KvcoreError,
    SettingsError,
    load_settings,
    print_message,
    print_restored_tokens,
    progress_bar,
    show,
)
from kvcore_store_sqlite.backup_process import BackupProcess
from kvcore_store_sqlite.copies import CheckResult, check_database, copy_database, read_database
from kvcore_store_sqlite.errors import REPAIR
from kvcore_store_sqlite.locking import check_access, lock_for_reading
from kvcore_store_sqlite.open_files import is_backup
from kvcore_store_sqlite.restore import replace_database
from kvcore_store_sqlite.revocations import CurrentTokens
from kvcore_store_sqlite.salvage import Salvage
from kvcore_store_sqlite.schema import NewerSchemaError
from kvcore_store_sqlite.settings import SqliteSettings

_TOMBSTONE_NOTE: Final = ". This number also counts recently deleted keys, which stay deleted"
_ALLOW_DAMAGED: Final = "restore its intact keys with `kvctl sqlite restore --allow-damaged`"
_FILE_COPY_WARNING: Final = (
    "a file that was copied while a node was running lacks the latest writes, or all of them: use `kvctl sqlite backup`"
)


def check(path: Path | None, config: Path | None, as_json: bool) -> None:
    """Check a database for damage, and print the result."""
    path = _resolve_path(path, config)
    with read_database(path) as connection:
        result = check_database(connection)
    if result.damage:
        raise _damage_error(f"{path} is damaged: {REPAIR}. If the file is a backup, {_ALLOW_DAMAGED}", result.damage)

    keys = result.keys
    note = _TOMBSTONE_NOTE if keys else f"; {_FILE_COPY_WARNING}"
    text = f"{path} is not damaged. It has {keys} keys{note}"
    show({"path": str(path), "keys": keys}, text, as_json=as_json)


def backup(target: Path, path: Path | None, config: Path | None, as_json: bool) -> None:
    """Copy a database to `target`, check the copy, and print the result."""
    path = _resolve_path(path, config)
    with BackupProcess(path, target, damaged_target=target) as process:
        damage = process.wait()
    if damage:
        raise _damage_error(
            f"{path} is damaged: {REPAIR}. The copy {target} is damaged too, but you can {_ALLOW_DAMAGED}", damage
        )

    size = target.stat().st_size
    document = {"path": str(target), "size_bytes": size, "database": str(path)}
    show(document, f"copied {path} to {target} ({size} bytes)", as_json=as_json)


def restore(file: Path, allow_damaged: bool, path: Path | None, config: Path | None, as_json: bool) -> None:
    """Replace a database with the backup `file`, and print the result."""
    path = Path(os.path.realpath(path or _get_configured_path(config)))
    check_access(path)
    if not os.path.isfile(file):  # noqa: PTH113 - `Path.is_file` raises for a folder without access
        raise SettingsError(f"the backup {file} does not exist, or this user may not enter its folder")
    if path.exists() and file.samefile(path):
        raise SettingsError(f"{file} is the database itself; choose a backup")

    source = file.resolve()
    tokens = CurrentTokens(path, config)
    result = _examine(source)
    if result.damage and allow_damaged:
        _replace_with_intact_keys(path, source, as_json, tokens, config)
        return
    if result.damage:
        summary = f"{file} is damaged or unreadable. Choose another backup, or {_ALLOW_DAMAGED}"
        raise _damage_error(summary, result.damage)
    if not result.keys:
        raise SettingsError(f"{file} has no keys and was not restored; {_FILE_COPY_WARNING}")

    keys = result.keys
    archive_path = _name_archive(path)
    with read_database(source) as connection:
        is_archived = replace_database(path, partial(copy_database, connection), archive_path, tokens)
    _report_tokens(tokens, config)

    # A plain copy of a node's file lacks the writes that were still in its -wal file, unless that was copied too.
    with source.open("rb") as header:
        if not is_backup(header.fileno()) and not Path(f"{source}-wal").exists():
            typer.echo(f"kvctl: {file} was not made by `kvctl sqlite backup`; {_FILE_COPY_WARNING}", err=True)

    text = f"restored {keys} keys from {file} to {path}{_TOMBSTONE_NOTE}"
    if is_archived:
        text += f"; {_describe_archive(archive_path)}"
    document = {"path": str(path), "keys": keys, "replaced": str(archive_path) if is_archived else None}
    show(document, text, as_json=as_json)


def repair(path: Path | None, config: Path | None, as_json: bool) -> None:
    """Replace a damaged database with its intact keys, and print what was lost."""
    path = _resolve_path(path, config)
    if _examine(path).damage:
        _replace_with_intact_keys(path, path, as_json)
    else:
        document: dict[str, object] = {"path": str(path), "replaced": None, "lost_keys": [], "complete": True}
        show(document, f"{path} is not damaged, and was not changed", as_json=as_json)


def _examine(path: Path) -> CheckResult:
    try:
        with read_database(path) as connection:
            return check_database(connection)
    except NewerSchemaError:
        raise
    except SettingsError as error:
        # A damaged header or schema can look like the file of another program. If it really is such a file, it has no
        # intact key, and `Salvage` refuses it.
        return CheckResult(damage=[str(error)])


def _report_tokens(tokens: CurrentTokens, config: Path | None) -> None:
    if tokens.are_kept:
        print_message("kept the stored tokens of the old database, so revoked tokens stay revoked")
    else:
        print_restored_tokens(tokens.restored, config)


def _replace_with_intact_keys(
    path: Path, source: Path, as_json: bool, tokens: CurrentTokens | None = None, config: Path | None = None
) -> None:
    """Replace the database at `path` with the intact keys of `source`. Exit with 1 if keys may be lost."""
    archive_path = _name_archive(path)
    # `source` stays open to the end. It may be the database itself, and closing it would release our lock.
    with ExitStack() as stack:
        try:
            is_unused = stack.enter_context(lock_for_reading(source))
            if not is_unused:
                raise SettingsError(f"{source}: another process uses this database; stop the node first")
            file = stack.enter_context(source.open("rb"))
        except OSError as error:
            raise SettingsError(f"cannot read {source} ({error.strerror})") from error

        salvage = Salvage(source, file.fileno(), stack.enter_context(progress_bar("keys saved")))
        is_archived = replace_database(path, salvage.write, archive_path, tokens)
    if tokens is not None:
        _report_tokens(tokens, config)

    lines = [f"lost key: {key!r}" for key in salvage.lost_keys]
    lost_count = f"at least {salvage.min_lost_count}" if salvage.may_have_lost_more else len(salvage.lost_keys)
    lines.append(f"{source} was damaged. Saved {salvage.keys} keys in {path}, and lost {lost_count}")
    if is_archived:
        lines.append(_describe_archive(archive_path))

    is_complete = not (salvage.lost_keys or salvage.may_have_lost_more)
    document = {
        "path": str(path),
        "keys": salvage.keys,
        "replaced": str(archive_path) if is_archived else None,
        "lost_keys": salvage.lost_keys,
        "complete": is_complete,
    }
    show(document, "\n".join(lines), as_json=as_json)

    if salvage.may_have_lost_more:
        print_message(
            "parts of the file were missing or unreadable, so more keys may be lost together with their names"
        )
    if not is_complete:
        print_message(
            "the new database is in place. Start the node, and write the lost keys again or take them from a backup"
        )
        raise typer.Exit(1)


def _name_archive(path: Path) -> Path:
    return Path(f"{path}.{datetime.now(UTC):replaced-%Y%m%dT%H%M%SZ}")


def _damage_error(summary: str, damage: list[str]) -> KvcoreError:
    error = KvcoreError(summary)
    for line in "\n".join(damage).splitlines():  # kvctl prints each note on a line of its own
        error.add_note(line)
    return error


def _resolve_path(path: Path | None, config: Path | None) -> Path:
    path = path or _get_configured_path(config)
    check_access(path)
    if not path.is_file():
        raise SettingsError(f"the database {path.absolute()} does not exist; name the node's database with --path")
    return path.resolve()


def _get_configured_path(config: Path | None) -> Path:
    """Return the database in the settings.

    Raises:
        SettingsError: the settings choose another store, or nothing shows that the command runs in the node's folder.
    """
    try:
        resolved, _ = load_settings(None, config, None)
    except SettingsError as error:
        raise error.with_message(f"{error}. To do without the settings, name the database with --path") from error

    settings = resolved.backends["store"]
    if not isinstance(settings, SqliteSettings):
        backend = resolved.settings.store.backend
        raise SettingsError(f"store.backend = {backend!r} is not sqlite; choose a database file with --path")

    # A relative path begins in the current folder, also with --config. If that folder has neither the configuration
    # file nor any file of the database, a restore would create a second database, which the node never opens.
    path = Path(settings.path)
    is_elsewhere = not path.is_absolute() and resolved.file and resolved.file.parent.resolve() != Path.cwd()
    has_files = any(os.path.lexists(f"{path}{suffix}") for suffix in ("", "-wal", "-reserve"))
    if is_elsewhere and not has_files:
        reason = "store.sqlite.path is relative to the current folder, so name the node's database with --path"
        raise SettingsError(f"the database {path.absolute()} does not exist; {reason}")
    return path


def _describe_archive(path: Path) -> str:
    return f"the old database is now {path} (erase-history does not reach it, so delete it when you no longer need it)"
