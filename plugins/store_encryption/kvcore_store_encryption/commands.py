"""`kvctl encryption`: shows the encryption keys of each process, and re-encrypts old values with the current key."""

from datetime import UTC, datetime, timedelta
from typing import Final

import msgspec
import typer

from kvcore.plugin import (
    RESERVED_PREFIX,
    RESULT_TTL_S,
    TOKENS_ROW,
    AsJson,
    Connection,
    KvcoreError,
    connected,
    format_table,
    print_message,
    progress_bar,
    show,
)
from kvcore_store_encryption.rewrite import RewritePage, RewriteRequest
from kvcore_store_encryption.settings import RECORD_ROWS, WRAPPER_NAME
lazy from kvcore.client import Client, Retries

_OFF: Final = "off"
_MAX_PASSES: Final = 5
_MAX_PRINTED_FAILURES: Final = 20


class _Process(msgspec.Struct):
    role: str
    address: str
    status: str
    key_ids: list[str]


class _Pass(msgspec.Struct):
    """The totals of one pass over all values, and the messages of its first failures."""

    checked: int = 0
    old: int = 0
    rewritten: int = 0
    failed: int = 0
    failures: list[str] = []


def commands() -> typer.Typer:
    """Return the group of commands "encryption"."""
    group = typer.Typer(
        name="encryption",
        help="Show the encryption keys in use, and rewrite old values.",
        no_args_is_help=True,
        rich_markup_mode=None,
    )
    group.command()(status)
    group.command()(rewrite)
    return group


@connected
def status(connection: Connection, as_json: AsJson = False) -> None:
    """Show the ids of the encryption keys of each node and worker, in the order of its setting.

    Check that every process has a new key before you make it the first. The token needs the scope admin.
    """
    with connection.open() as client:
        processes, incomplete_reason = _list_processes(client)

    rows = [(item.role, item.address, item.status, " ".join(item.key_ids) or _OFF) for item in processes]
    show(processes, format_table([("ROLE", "ADDRESS", "STATUS", "KEYS"), *rows]), as_json=as_json)
    if incomplete_reason:
        print_message(incomplete_reason)


@connected
def rewrite(connection: Connection, as_json: AsJson = False) -> None:
    """Encrypt all values with the first key, while the service runs. Then say when the other keys can be removed.

    Versions and TTLs do not change, and no concurrent write is lost. You can stop the command, and run it again. The
    token needs the scope admin. If a value cannot be rewritten, the exit code is 1.
    """
    rewritten = 0
    last_pass = _Pass()
    with connection.open(retries=Retries(deadline_s=120.0)) as client:  # outlasts NGINX's wait for a node that hangs
        key_id = _find_common_key(client)

        # Repeat until a pass finds no old value. That last pass verifies the work of the earlier passes.
        for _ in range(_MAX_PASSES):
            last_pass = _run_pass(client, key_id)
            rewritten += last_pass.rewritten
            if not last_pass.old:
                break

        if last_pass.old or _find_common_key(client) != key_id:
            raise KvcoreError("a process still writes with another key: see `kvctl encryption status`")

    if last_pass.failed:
        for failure in last_pass.failures:
            print_message(failure)
        raise KvcoreError(f"rewrote {rewritten:,} values, but {last_pass.failed:,} failed: do not remove a key yet")

    # The saved results of idempotency keys cannot be rewritten, so the old keys are needed until these results have
    # expired. Writes in the queue are not encrypted, so they need no old key.
    remove_at = datetime.now(UTC).replace(second=0, microsecond=0) + timedelta(seconds=RESULT_TTL_S, minutes=2)
    text = (
        f"rewrote {rewritten:,} values; all {last_pass.checked:,} now have the key {key_id}\n"
        f"You can remove the other keys after {remove_at:%Y-%m-%d %H:%M} UTC, when the results of idempotency keys have"
        " expired. Keep a copy for older backups."
    )
    result = {"key_id": key_id, "values": last_pass.checked, "rewritten": rewritten, "remove_other_keys_at": remove_at}
    show(result, text, as_json=as_json)

    # Perhaps the operator has not made the new key the first yet. "The other keys" would then include the new key.
    if not rewritten:
        print_message(f"no value had another key: check with `kvctl encryption status` that {key_id} is your new key")


def _list_processes(client: Client) -> tuple[list[_Process], str]:
    """Return the processes that may be running, and a message if the list may be incomplete."""
    cluster = client.admin.cluster()
    processes = [
        _Process(process.role, process.address, process.status, process.store_wrappers.get(WRAPPER_NAME, "").split())
        for process in cluster.processes
        if process.status != "stopped"
    ]
    return processes, cluster.metrics.detail


def _find_common_key(client: Client) -> str:
    """Return the id of the key that all processes encrypt with. Raise `KvcoreError` if they differ or have none."""
    processes, incomplete_reason = _list_processes(client)
    if incomplete_reason:
        print_message(f"check yourself that all processes have the same first key: {incomplete_reason}")

    # A process encrypts with its first key.
    first_ids = {process.key_ids[0] if process.key_ids else _OFF for process in processes}
    if first_ids == {_OFF}:
        raise KvcoreError("encryption is off: set plugins.store_encryption.keys_file, and restart all processes")
    if len(first_ids) > 1:
        raise KvcoreError(
            "the nodes and workers do not have the same first key, so some would write old values again: see"
            " `kvctl encryption status`. A process that is gone counts for five minutes"
        )

    return first_ids.pop()


def _run_pass(client: Client, key_id: str) -> _Pass:
    """Go through all values once."""
    total = _Pass()
    after = None
    with progress_bar("values checked") as advance:
        while True:
            page = client.admin.post("/encryption/rewrite", RewriteRequest(key_id=key_id, after=after), RewritePage)

            total.checked += page.checked
            total.old += page.old
            total.rewritten += page.rewritten
            total.failed += len(page.failures)
            messages = [f"{_describe_key(key)}: {reason}" for key, reason in page.failures.items()]
            total.failures = list(dict.fromkeys(total.failures + messages))[:_MAX_PRINTED_FAILURES]
            advance(total.checked)

            after = page.after
            if after is None:
                return total


def _describe_key(key: str) -> str:
    """Return a key in quotes, or the purpose of a row of kvcore itself."""
    if key == TOKENS_ROW:
        return "the stored tokens"
    if key.startswith(RECORD_ROWS):
        return "what the store remembers"
    return "the history" if key.startswith(RESERVED_PREFIX) else repr(key[:200])
