"""The `export` and `import` commands."""

import os
import re
import sys
from contextlib import ExitStack, closing
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, Final, Literal, cast

import typer

from kvcore.backends.authenticator import UNRESTRICTED, Grant, Scope
from kvcore.cli._connection import Connection, connected, long_retries
from kvcore.cli._input import LARGEST_VALUE_BYTES
from kvcore.cli._options import Prefix, PrefixOption, choose_prefix, prefix_flag, refuse_options
from kvcore.cli._output import AsJson, ExitCode, hint_at_pattern, print_message, progress_bar, show, write_json_lines
from kvcore.cli.files import is_stdout, is_stream
from kvcore.errors import (
    AccessError,
    ForbiddenError,
    KvcoreError,
    RequestError,
    SettingsError,
    UnavailableError,
    UnreadableValueError,
    UnsupportedError,
)
from kvcore.system.extras import install_hint
from kvcore.system.secret import redact
lazy from kvcore.cli.transfer.dry_run import DryRunWriter
lazy from kvcore.cli.transfer.export_reader import ExportSummary
lazy from kvcore.cli.transfer.exporter import export as export_keys
lazy from kvcore.cli.transfer.exporter import export_file
lazy from kvcore.cli.transfer.importer import Importer, ImportOptions, ImportSummary, write_batches
lazy from kvcore.cli.transfer.reader import Source
lazy from kvcore.cli.transfer.redis_connection import RedisConnection
lazy from kvcore.cli.transfer.redis_reader import RedisReader
lazy from kvcore.cli.transfer.store_address import StoreAddress
lazy from kvcore.cli.transfer.writer import BatchWriter, Comparison, ItemWriter
lazy from kvcore.client import Caller, Client, Limits

_URL: Final = re.compile(r"(?:redis|valkey|unix)[\w+-]*:/", re.IGNORECASE)
_ADDRESS: Final = re.compile(r"localhost|.+:\d+(/\d*)?")
_NOT_ROUTED: Final = (*range(200, 300), 404)
"""What a proxy responds with if it does not pass a path on."""
_REDIS_PORT_PREFIX: Final = re.compile(r"redis/[0-9]+/")
_INCOMPLETE_EXPORTS: Final = {
    ".part": "is an unfinished export, so keys are missing. Finish it with `kvctl export --resume`",
    ".incomplete": "lacks the values that its export could not read. If you do not need them, rename the file",
}

NoSnapshot = Annotated[
    bool,
    typer.Option(
        "--no-snapshot",
        help="Take each key as it is when it is listed. Use this if the store changes too fast for a snapshot.",
    ),
]


@connected
def export(
    connection: Connection,
    prefix: Prefix = "",
    prefix_option: PrefixOption = None,
    output: Annotated[
        Path | None,
        typer.Option(
            "--output",
            "-o",
            metavar="FILE",
            help="Create or replace this file. It is compressed if its name ends in .gz or .zst. Default: stdout.",
        ),
    ] = None,
    resume: Annotated[
        bool,
        typer.Option("--resume", help="Continue an interrupted export of this store to this file, if there is one."),
    ] = False,
    no_snapshot: NoSnapshot = False,
    as_json: AsJson = False,
) -> None:
    """Export a snapshot of keys and their values as JSON lines, which `kvctl import` can read.

    Each line has the members "key", "value" or "value_base64", "media_type", "version" and "expires_at". Lines are in
    the order of the keys' bytes. They show one moment near the end of the export, so nothing is printed before then. A
    regular FILE is called FILE.part until it is complete. Other exports keep their temporary files in TMPDIR.

    A value that the node cannot read is left out and named. The exit code is then 1, and if FILE exists, the export
    goes to FILE.incomplete instead. An export of no keys does not replace FILE either, and then exits with 1.

    \b
    kvctl export session/ > sessions.jsonl
    kvctl export --output backup.jsonl.zst
    """
    may_mean_file = output is None and prefix.endswith((".json", ".jsonl", ".gz", ".zst"))
    prefix = choose_prefix(prefix, prefix_option)

    uses_stdout = output is None or is_stdout(output)  # then the summary must not go there too
    # Treat a name for stdout like no --output, unless the name asks for compression.
    if uses_stdout and output is not None and output.suffix not in (".gz", ".zst"):
        output = None
    if uses_stdout and (as_json or resume):
        raise typer.BadParameter(
            "it needs --output, because the keys go to stdout", param_hint="--json" if as_json else "--resume"
        )

    with connection.open() as client:
        first_page = client.page(prefix, limit=1)  # fails early if the URL is wrong
        is_snapshot = not no_snapshot
        if is_snapshot:
            check_feed(client, prefix)

    if not first_page.items and first_page.cursor is None:
        if may_mean_file:
            raise typer.BadParameter(f"no key begins with {prefix!r}. For a file, use --output", param_hint="PREFIX")
        print_message(f"no key begins with {prefix!r}" if prefix else "there are no keys")
        hint_at_pattern(prefix)

    with (
        connection.open(retries=long_retries()) as client,
        progress_bar("keys exported", hidden=output is None and sys.stdout.isatty()) as update_progress,
    ):

        def on_progress(current: ExportSummary) -> None:
            update_progress(current.keys)

        if output is None:
            summary = export_keys(client, prefix, write_json_lines, on_progress, is_snapshot=is_snapshot)
        else:
            store = _fetch_store_address(connection)
            summary = export_file(
                client, prefix, output, on_progress, store=store, resume=resume, is_snapshot=is_snapshot
            )

    if uses_stdout:
        print_message(_format_export_summary(summary))
    else:
        show({"file": str(output), "summary": summary}, _format_export_summary(summary), as_json=as_json)

    if summary.unreadable:
        print_message(f"the export is incomplete. Unreadable values: {summary.unreadable:,}")
        raise typer.Exit(ExitCode.FAILED)


def check_feed(client: Client, prefix: str) -> None:
    """Raise SettingsError if the change feed, which a snapshot needs, does not work."""
    try:
        client.changes(prefix)
    except UnsupportedError:
        reason = "the store has no change log"
    except UnreadableValueError as error:
        reason = f"the change log cannot be read: {error}"
    except (RequestError, UnavailableError) as error:
        if isinstance(error, UnavailableError) and error.status not in _NOT_ROUTED:
            return  # the snapshot itself waits longer for a busy node
        reason = "a proxy does not pass /changes on to the node"
    else:
        return

    raise SettingsError(
        f"cannot make a snapshot, because {reason}. If the keys may be from different moments, add --no-snapshot"
    )


def _format_export_summary(summary: ExportSummary) -> str:
    return f"exported {summary.keys:,} keys ({summary.bytes / 1e6:,.1f} MB) in {summary.seconds:,.1f} s"


@connected
def import_keys(
    connection: Connection,
    file: Annotated[
        str,
        typer.Argument(metavar="FILE|URL", show_default=False, help="A file, '-' for stdin, or the URL of a Redis."),
    ],
    match: Annotated[
        str | None, typer.Option(metavar="GLOB", help="Import only the keys of Redis that match, as in SCAN.")
    ] = None,
    raw: Annotated[
        bool,
        typer.Option("--raw", help="Keep the exact bytes of Redis's strings for Redis clients, and skip hashes."),
    ] = False,
    skip_other_types: Annotated[
        bool, typer.Option("--skip-other-types", help="Succeed although lists, sets and the like stay in Redis.")
    ] = False,
    overwrite: Annotated[bool, typer.Option("--overwrite", help="Replace keys that have another value.")] = False,
    keep_versions: Annotated[
        bool,
        typer.Option(
            "--keep-versions",
            help="Keep the versions in FILE. The newer version or deletion of a key wins. Needs the scope admin.",
        ),
    ] = False,
    prefix: Annotated[str, prefix_flag("Put this text before each key.")] = "",
    format_: Annotated[
        Literal["consul", "etcd", "plain"] | None,
        typer.Option("--format", help="Decode the base64 of Consul or etcd, or take the values as they are."),
    ] = None,
    database: Annotated[
        str | None,
        typer.Option(metavar="NAME", help="Import only the entries of this database, or namespace of Consul."),
    ] = None,
    empty_values: Annotated[
        bool, typer.Option("--empty-values", help="Import a file of etcd although its first keys have no values.")
    ] = False,
    media_type: Annotated[
        Literal["application/octet-stream", "application/json", "text/plain"],
        typer.Option(help="The media type of base64 values from etcd, Consul and Cloudflare."),
    ] = "application/octet-stream",
    failed: Annotated[
        Path | None,
        typer.Option(
            metavar="PATH",
            help="Where to keep entries that fail. Default: FILE.failed.jsonl, in the current folder if"
            " the folder of FILE is read-only.",
        ),
    ] = None,
    resume: Annotated[
        bool,
        typer.Option("--resume", help="Continue an interrupted import of this file into this store, if there is one."),
    ] = False,
    dry_run: Annotated[
        bool,
        typer.Option("--dry-run", help="Check the token and all entries, but skip plugins' checks and write nothing."),
    ] = False,
    as_json: AsJson = False,
) -> None:
    """Import keys from a file, or from Redis or Valkey.

    A key that exists with another value or expiry is replaced only with --overwrite. Otherwise it is named, and the
    exit code is 4. A key with an equal value counts as done, so an import can be repeated.

    FILE is an export of kvctl, `etcdctl get --prefix "" -w json` or `consul kv export`, or any JSON array or JSON lines
    with the members "key" and "value", and optionally "ttl" or "expires_at". It may be compressed with gzip or zstd.
    If a program has filtered the output of etcd or Consul, name its --format.
    Expired keys are skipped. Entries that cannot be imported are kept in a file with the reasons, which can be imported
    later. The exit code is then 1, as it is for a file that is cut off or says that it is incomplete.

    URL has the form redis://USER:PASSWORD@HOST:PORT/DATABASE, or rediss:// for TLS. The password can also be in
    REDISCLI_AUTH. The import only reads Redis. It copies strings and hashes with their expiry, and counts the keys of
    other types. Keys that fail are named on stderr. If any key stays behind, the exit code is 1.

    \b
    kvctl import backup.jsonl.zst --overwrite
    etcdctl get --prefix "" -w json | kvctl import - --prefix etcd/
    kvctl import backup.jsonl --resume
    kvctl import redis://127.0.0.1:6379/0 --match 'session:*' --dry-run
    kvctl import redis://127.0.0.1:6379/0 --raw --prefix redis/0/
    """
    options = ImportOptions(
        prefix=prefix,
        keep_versions=keep_versions,
        overwrite=overwrite,
        media_type=media_type,
        format=format_,
        database=database,
        empty_values=empty_values,
    )
    if _URL.match(file):
        has_media_type = media_type != "application/octet-stream"
        refuse_options(
            "it works only for a file",
            keep_versions=keep_versions,
            format=format_,
            database=database,
            empty_values=empty_values,
            media_type=has_media_type,
            failed=failed,
            resume=resume,
        )
        pattern = "*" if match is None else match
        summary, has_other_types = _import_redis(
            connection, file, pattern, options, raw=raw, dry_run=dry_run, as_json=as_json
        )
        is_incomplete = has_other_types and not skip_other_types
        if is_incomplete:
            print_message("the keys of other types stay in Redis. If you do not need them, add --skip-other-types")
        _exit_unless_complete(summary, has_failed=is_incomplete)
        return

    if _ADDRESS.fullmatch(file) and not Path(file).exists():
        raise typer.BadParameter("there is no such file. For a Redis, use redis://HOST:PORT", param_hint="FILE|URL")
    refuse_options("it needs the URL of a Redis", match=match, raw=raw, skip_other_types=skip_other_types)

    with ExitStack() as stack:
        source = stack.enter_context(Source(file, lambda: limits.max_value_bytes if limits else LARGEST_VALUE_BYTES))
        if resume and source.path is None:
            raise typer.BadParameter("this needs a file: stdin and pipes cannot be read again", param_hint="--resume")
        failed, progress_path = _choose_files(source.path, failed, dry_run=dry_run)

        limits = _fetch_limits(connection, required=dry_run)
        client = stack.enter_context(connection.open(retries=long_retries()))
        write_batch = _choose_writer(connection, client, limits, options, dry_run=dry_run)
        store = _fetch_store_address(connection) if progress_path else StoreAddress()
        importer = Importer(source, options, failed, progress_path, store=store, resume=resume)
        update_progress = stack.enter_context(
            progress_bar("entries read", source.stat.st_size if source.stat else None)
        )

        try:
            summary = importer.run(write_batch, lambda current: update_progress(current.read, source.position_bytes()))
        except BaseException as error:  # also Ctrl-C; raised again
            if importer.summary.read:
                print_message(
                    f"the import was interrupted: {_format_import_summary(importer.summary, dry_run=dry_run)}"
                )
            is_refused = isinstance(error, SettingsError)  # the same options would be refused again
            if progress_path and progress_path.exists() and not is_refused:
                print_message("continue it with --resume")
            raise

    result = {"file": file, "failed_file": str(failed) if summary.failed else None, "summary": summary}
    show(result, _format_import_summary(summary, dry_run=dry_run), as_json=as_json)

    if summary.failed:
        reasons = f"the reasons. The first is: {importer.first_reason}" if importer.first_reason else "the reasons"
        print_message(f"the entries that {'would fail' if dry_run else 'failed'} are in {failed}, with {reasons}")
    gap = _INCOMPLETE_EXPORTS.get(Path(file).suffix)
    if gap:
        print_message(f"{file} {gap}")
    _exit_unless_complete(summary, has_failed=bool(gap))


def _exit_unless_complete(summary: ImportSummary, *, has_failed: bool = False) -> None:
    if summary.skipped.existing:
        print_message("to replace the keys that exist, import again with --overwrite")
    if summary.failed or has_failed:
        raise typer.Exit(ExitCode.FAILED)
    if summary.skipped.existing:
        raise typer.Exit(ExitCode.CONDITION_FAILED)


def _import_redis(
    connection: Connection, url: str, pattern: str, options: ImportOptions, *, raw: bool, dry_run: bool, as_json: bool
) -> tuple[ImportSummary, bool]:
    """Import the keys of a Redis that match `pattern`. Print and return a summary, and whether types were skipped."""
    prefix = options.prefix
    if not raw and _REDIS_PORT_PREFIX.match(prefix):
        raise typer.BadParameter(
            f'Redis clients read the keys under {prefix!r}, and would get "tea" with quotes for tea. Add --raw',
            param_hint="--prefix",
        )
    if not find_spec("redis"):
        raise SettingsError(f"an import from Redis needs redis-py: {install_hint('redis')}")

    summary = ImportSummary()

    def report(failures: list[tuple[bytes, KvcoreError]]) -> None:
        for name, error in failures:
            print_message(f"cannot import {_format_redis_name(name)}: {error}")
        done = summary.read + reader.skipped_types.total()
        # The number of keys is both the count that is shown and the position of the bar.
        update_progress(done, done)

    with closing(RedisConnection(url, connection.token)) as redis:
        limits = _fetch_limits(connection, required=dry_run)
        max_value_bytes = limits.max_value_bytes if limits else LARGEST_VALUE_BYTES
        reader = RedisReader(redis, pattern=pattern, prefix=prefix, raw=raw, max_value_bytes=max_value_bytes)
        reader.check_server()
        if raw and not re.search(r"[0-9]/$", prefix):
            print_message(f"warning: Redis clients need a prefix such as --prefix redis/{redis.database}/")

        try:
            with (
                connection.open(retries=long_retries()) as client,
                progress_bar("keys read", reader.count_keys()) as update_progress,
            ):
                write_batch = _choose_writer(connection, client, limits, options, dry_run=dry_run)
                write_batches(reader.read_batches(), write_batch, summary, report)
        except BaseException:  # also Ctrl-C; raised again
            if summary.read:
                print_message(f"the import was interrupted after {summary.read:,} keys. Run the same command again")
            raise

    text = _format_import_summary(summary, dry_run=dry_run)
    skipped = reader.skipped_types.most_common()
    if skipped:
        text += "\nskipped other types: " + ", ".join(f"{count:,} {kind}" for kind, count in skipped)
    show({"url": redis.name, "summary": summary, "skipped_types": dict(skipped)}, text, as_json=as_json)
    return summary, bool(skipped)


def _format_redis_name(name: bytes) -> str:
    try:
        return repr(name.decode()[:200])
    except UnicodeDecodeError:
        return repr(name[:200]).removeprefix("b")


def _choose_writer(
    connection: Connection, client: Client, limits: Limits | None, options: ImportOptions, *, dry_run: bool
) -> BatchWriter:
    if limits and dry_run:
        comparison = None if options.keep_versions or options.overwrite else Comparison(client)
        return DryRunWriter(
            limits, _fetch_grant(connection), keep_versions=options.keep_versions, comparison=comparison
        )
    return ItemWriter(client, keep_versions=options.keep_versions, overwrite=options.overwrite)


def _choose_files(source: Path | None, failed: Path | None, *, dry_run: bool) -> tuple[Path, Path | None]:
    """Return the files for failed entries and for the progress. The second is None if no progress can be saved.

    Both are beside the source, or in the current folder if the source is a stream or in a read-only folder.
    """
    folder = source.parent if source and os.access(source.parent, os.W_OK) else Path()
    name = source.name if source else "stdin"
    is_writable = os.access(folder, os.W_OK)

    if failed is None:
        failed = folder / f"{name}.{'dry-run.failed' if dry_run else 'failed'}.jsonl"
        if not is_writable:
            failed = Path("/dev/stderr")
        elif dry_run:
            failed.unlink(missing_ok=True)  # left by an earlier dry run
    elif str(failed) == "-":
        failed = Path("/dev/stdout")
    elif source and not is_stream(failed) and failed.exists() and failed.samefile(source):
        raise typer.BadParameter("it cannot be the file that is imported", param_hint="--failed")

    saves_progress = source is not None and is_writable and not dry_run
    progress_path = folder / f"{name}.progress" if saves_progress else None
    return failed, progress_path


def _fetch_limits(connection: Connection, *, required: bool) -> Limits | None:
    """Return the limits of the node, or None if a proxy hides them and they are not `required`.

    Raises:
        KvcoreError: there is no node at this URL. The import itself would retry for minutes.
    """
    with connection.open() as client:
        # The answer does not matter: this call raises if no node responds.
        client.is_ready()
        try:
            limits = client.health().limits
        except (AccessError, RequestError, UnavailableError) as error:
            is_outage = isinstance(error, UnavailableError) and error.status not in _NOT_ROUTED
            if required or is_outage:
                raise
            return None

    if limits is None:
        raise SettingsError(f"{connection.url} is a worker, which does not accept keys. Use the URL of a node")
    return limits


def _fetch_caller(connection: Connection) -> Caller | None:
    """Return the response of /whoami, or None if a proxy hides it."""
    with connection.open() as client:
        try:
            return client.whoami()
        except (ForbiddenError, RequestError, UnavailableError) as error:
            if isinstance(error, UnavailableError) and error.status not in _NOT_ROUTED:
                raise
            return None


def _fetch_store_address(connection: Connection) -> StoreAddress:
    caller = _fetch_caller(connection)
    return StoreAddress(redact(connection.url).rstrip("/"), caller.store_id if caller else None)


def _fetch_grant(connection: Connection) -> Grant:
    """Return what the token allows. If a proxy hides that, say so and allow everything."""
    caller = _fetch_caller(connection)
    if caller is None:
        print_message("warning: the dry run cannot check the token, because /whoami does not reach a node")
        return UNRESTRICTED
    return Grant(caller.name, cast("frozenset[Scope]", frozenset(caller.scopes)), tuple(caller.prefixes))


def _format_import_summary(summary: ImportSummary, *, dry_run: bool) -> str:
    skipped = summary.skipped
    unchanged = f" and {summary.unchanged:,} already there" if summary.unchanged else ""
    written = summary.written - summary.unchanged
    remedy = "to replace those keys, import with --overwrite and without --keep-versions"
    rare_counts = {
        "folders skipped": skipped.folders,
        "left because the key exists": skipped.existing,
        f"older than on the node ({remedy})": skipped.newer,
    }
    return (
        f"read {summary.read:,} entries in {summary.seconds:,.1f} s:"
        f" {written:,} {'valid' if dry_run else 'written'}{unchanged} ({summary.bytes / 1e6:,.1f} MB),"
        f" {skipped.expired:,} expired,"
        + "".join(f" {count:,} {text}," for text, count in rare_counts.items() if count)
        + f" {summary.failed:,} failed"
        + "".join(f"; dropped {feature}: {count:,}" for feature, count in summary.dropped.items())
        + "".join(f"; decoded values of {program} from base64: {count:,}" for program, count in summary.decoded.items())
    )
