"""What `kvctl doctor --exercise` reports, and what it leaves. tests/plugins runs it on the SQL stores."""

import json
import signal
import subprocess
from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace

from deploy.servers.process import wait_until
from kvcore.cli.exercise.steps import STEPS, Sandbox, WrongResultError
from kvcore.client import Client
from kvcore.errors import RefusedByPluginError
from kvcore.plugin import ApplyResult, ApplyStatus, ProposedWrite, hookimpl
from kvcore_store_memory import MemoryStore
from tests.support.kvctl import KVCTL, kvctl
from tests.support.tokens import hash_token, new_token

TOKEN = new_token()


class Gate:
    """A plugin that records all writes. It refuses the keys below closed/, and all but JSON below json/."""

    def __init__(self) -> None:
        self.writes: list[ProposedWrite] = []

    @hookimpl
    def kvcore_check_write(self) -> Callable[[ProposedWrite], None]:
        """Return the check."""
        return self._check

    def _check(self, write: ProposedWrite) -> None:
        self.writes.append(write)
        is_wrong_type = write.key.startswith("json/") and write.media_type != "application/json"
        if write.key.startswith("closed/") or (write.value is not None and is_wrong_type):
            raise RefusedByPluginError("not here")


@pytest.fixture
def kvcore_plugins() -> dict[str, Gate]:
    """Give the node a `Gate`."""
    return {"gate": Gate()}


@pytest.fixture
def _without_expiry(monkeypatch: pytest.MonkeyPatch) -> None:
    """Leave out the step that waits for a second."""
    steps = {name: step for name, step in STEPS.items() if name != "expiry"}
    monkeypatch.setattr("kvcore.cli.exercise.runner.STEPS", steps)


def find_steps(level: str, url: str, *options: str, token: str = "") -> dict[str, str]:
    """Run the self-test, and return the reason for each step with this level. Only "error" allows it to fail."""
    result = kvctl("doctor", "--exercise", "--json", "--url", url, *options, KVCORE_TOKEN=token)
    assert result.exit_code == (1 if level == "error" else 0), result.output

    (section,) = json.loads(result.stdout)
    findings = [finding for finding in section["findings"] if finding["level"] == level]
    return {finding["subject"]: finding["evidence"] or finding["summary"] for finding in findings}


def with_token(**grant: list[str]) -> dict[str, Any]:
    """Return the settings of a node that has `TOKEN`."""
    return {"auth": {"tokens": [{"name": "test", "sha256": hash_token(TOKEN).hex(), **grant}]}}


@pytest.mark.parametrize("kvcore_config", [{"history": {"prefixes": [""]}, "limits": {"max_key_bytes": 4096}}])
def test_it_leaves_nothing_behind(kvcore_url: str, kvcore_client: Client, kvcore_plugins: dict[str, Gate]) -> None:
    """Keys, versions and deletions below --prefix are as before. Each write had an expiry, in case of a kill."""
    kvcore_client.put_many({"app/kept": 1, "app/gone/a": 2})
    deletion = kvcore_client.delete_prefix("app/gone/")
    writes = kvcore_plugins["gate"].writes
    writes.clear()

    assert find_steps("skipped", kvcore_url, "--prefix", "app/").keys() == {"queue"}

    assert [item.key for item in kvcore_client.page().items] == ["app/kept"]
    assert [item.id for item in kvcore_client.deletions()] == [deletion.deletion_id]
    assert len(kvcore_client.history("app/gone/a").versions) == 2
    assert [key for key in {write.key for write in writes} if kvcore_client.history(key).versions] == []
    assert all(write.key.startswith("app/") for write in writes)
    assert [write.key for write in writes if write.value is not None and not write.ttl_s] == []


@pytest.mark.usefixtures("_without_expiry")
@pytest.mark.parametrize(
    "kvcore_config",
    [
        {
            "cache": {"backend": "none"},
            "history": {"undo_s": 0, "prefixes": [""], "versions": 1},
            "limits": {"batch_operations": 2, "max_key_bytes": 34, "page_bytes": 100},
        }
    ],
)
def test_steps_that_the_settings_rule_out_are_skipped(kvcore_url: str) -> None:
    """Each says why, and the other steps adapt to the limits."""
    skipped = find_steps("skipped", kvcore_url, "--prefix", "json/")

    assert "queue.backend" in skipped.pop("queue")
    assert "history.undo_s" in skipped.pop("undo")
    assert "history.versions" in skipped.pop("versions")
    assert "limits.batch_operations" in skipped.pop("transactions")
    assert skipped.keys() == {"special characters", "large value"}


@pytest.mark.slow
@pytest.mark.parametrize("kvcore_config", [{"history": {"prefixes": [""], "max_bytes": 100_000}}])
def test_it_does_not_fill_a_small_history(kvcore_url: str) -> None:
    """A full history would make the node degraded."""
    assert find_steps("ok", kvcore_url)["status"].endswith("no problems")


@pytest.mark.usefixtures("_without_expiry")
@pytest.mark.parametrize("kvcore_config", [{"limits": {"batch_bytes": size}} for size in (1000, 50_000)])
def test_it_passes_with_small_batches(kvcore_url: str) -> None:
    """The longest key does not fit into such a batch."""
    result = kvctl("doctor", "--exercise", "--url", kvcore_url)

    assert "the self-test has passed" in result.stderr, result.stdout


def test_a_deletion_without_an_id_fails_and_is_erased_at_once(
    kvcore_client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The step runs without the cleanup, as if kvctl were killed after the step."""
    delete_prefix = Client.delete_prefix
    monkeypatch.setattr(
        Client, "delete_prefix", lambda *arguments: replace(delete_prefix(*arguments), deletion_id=None)
    )
    limits = kvcore_client.health().limits
    assert limits is not None

    with pytest.raises(WrongResultError, match="no id"):
        STEPS["undo"](kvcore_client, Sandbox(kvcore_client, limits, "test/", set()))

    assert list(kvcore_client.deletions()) == []


def test_a_run_that_may_write_nothing_fails(kvcore_url: str) -> None:
    """It has proved nothing. The cleanup succeeds although its deletes are refused too."""
    errors = find_steps("error", kvcore_url, "--prefix", "closed/")

    assert "not here" in errors.pop("write and read")
    assert errors == {}


@pytest.mark.parametrize(
    ("kvcore_config", "reason"),
    [
        (with_token(scopes=["read", "write"]), "the token lacks admin"),
        (with_token(scopes=["admin"]), "the token lacks read, write"),
        (with_token(scopes=["read", "write", "admin"], prefixes=["kvctl"]), "a token for all keys"),
        ({"limits": {"max_key_bytes": 30}}, "a shorter --prefix"),
    ],
)
def test_it_writes_nothing_if_it_cannot_finish(kvcore_url: str, kvcore_plugins: dict[str, Gate], reason: str) -> None:
    """The error says what is missing."""
    assert reason in find_steps("error", kvcore_url, token=TOKEN)["start"]
    assert kvcore_plugins["gate"].writes == []


def test_a_prefix_needs_the_self_test() -> None:
    """The option is not ignored."""
    assert "--prefix needs --exercise" in kvctl("doctor", "--prefix", "a/").stderr


@pytest.mark.slow
def test_a_wrong_result_is_an_error(kvcore_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The store lists in one direction only, and reports no error."""
    scan = MemoryStore.scan
    monkeypatch.setattr(
        MemoryStore, "scan", lambda store, keys, limit: scan(store, replace(keys, reverse=False), limit)
    )

    assert "the reverse listing: expected" in find_steps("error", kvcore_url)["listings"]


@pytest.mark.slow
@pytest.mark.parametrize("kvcore_config", [{"profile": "memory"}])
def test_it_leaves_no_dead_letter(
    monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest, kvcore_config: object
) -> None:
    """The store rejects the queued write."""
    apply = MemoryStore.apply

    async def reject(store: MemoryStore, mutations: Any) -> Any:
        return [
            ApplyResult(ApplyStatus.REJECTED) if item.entry.value == b'"queued"' else (await apply(store, [item]))[0]
            for item in mutations
        ]

    monkeypatch.setattr(MemoryStore, "apply", reject)

    assert find_steps("error", request.getfixturevalue("kvcore_url")).keys() == {"queue"}
    assert request.getfixturevalue("kvcore_client").admin.dead_letters() == []


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_it_cleans_up_after_a_signal(
    kvcore_url: str, kvcore_client: Client, kvcore_plugins: dict[str, Gate], number: signal.Signals
) -> None:
    """The signal arrives while the self-test waits for a key to expire."""

    def is_waiting() -> bool:
        return any(write.value == b'"brief"' for write in kvcore_plugins["gate"].writes)

    command = [*KVCTL, "doctor", "--exercise", "--url", kvcore_url]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        wait_until(is_waiting, timeout_s=30, what="the self-test waits for the expiry")
        process.send_signal(number)
        before, _, after = process.communicate()[0].partition("interrupted")

    assert "ok       write and read" in before
    assert "ok       cleanup" in after
    assert process.returncode == 128 + number
    assert list(kvcore_client.keys()) == []
