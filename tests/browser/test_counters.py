"""A key that changes faster than a person decides can still be saved, deleted, restored and replaced."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta

import pytest
from playwright.sync_api import Route, expect

from deploy.servers.nodes import NodeProcess, running_node
from kvcore.client import Client
from tests.browser.console import Console, get_text

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def node() -> Iterator[NodeProcess]:
    """Provide a node whose keys have a history."""
    with running_node({"profile": "memory", "history.prefixes": '["test/"]'}) as node:
        yield node


@pytest.fixture
def counter(console: Console, client: Client, key: str) -> str:
    """Provide the open key. It changes just before each request that expects one of its versions."""
    name = f"{key}/counter"

    def count_first(route: Route) -> None:
        if route.request.headers.get("if-match", "*") != "*":
            client.increment(name)
        route.fallback()

    client.put(name, 1, ttl_s=3600, ack="stored")
    console.open(f"keys?prefix={key}/&key={name}")
    console.expect_value("1")
    console.page.route("**/*", count_first)
    return name


def test_a_counter_is_saved_anyway(console: Console, client: Client, counter: str) -> None:
    """The second press comes after a warning. The key keeps its expiry, and "Undo" has its last value."""
    console.enter_value("0")
    client.increment(counter)
    expect(console.notice).to_contain_text("Somebody else")
    console.press("Save")
    console.press("Save anyway")
    expect(console.alert).to_contain_text("keeps changing")
    client.increment(counter)
    console.press("Save anyway")
    expect(console.result).to_contain_text("Saved")
    assert get_text(client, counter) == "0"
    assert client.get(counter).expires_at is not None

    console.page.unroute("**/*")
    console.press("Undo")
    console.expect_value("5")


def test_an_undo_restores_a_counter_anyway(console, client, counter):
    """It has gone on counting since the save, so the console first says so, and then asks."""
    console.enter_value("0")
    client.increment(counter)
    expect(console.notice).to_contain_text("Somebody else")
    console.press("Save")
    console.press("Save anyway")
    expect(console.alert).to_contain_text("keeps changing")
    console.press("Save anyway")
    expect(console.result).to_contain_text("Saved")

    client.increment(counter)
    console.press("Undo")
    console.press("Restore anyway")
    with console.page.expect_response(lambda response: response.status == 412):
        console.confirm("Restore")
    console.press("Restore anyway")
    expect(console.dialog("Restore")).to_contain_text("keeps changing")
    client.increment(counter)
    assert get_text(client, counter) == "3"
    console.confirm("Restore")
    expect(console.result).to_have_text("Restored 1 key.")
    assert get_text(client, counter) == "4"


@pytest.mark.parametrize("has_feed", [True, False], ids=["live", "no feed"])
def test_a_counter_is_deleted_anyway(console: Console, client: Client, counter: str, has_feed: bool) -> None:
    """The editor closes, although it has followed the counter meanwhile."""
    if not has_feed:
        console.refuse_feed()
    console.delete()
    console.press("Delete anyway")
    expect(console.alert).to_contain_text("keeps changing")
    console.press("Delete anyway")
    expect(console.result).to_have_text(f"Deleted {counter}.")
    expect(console.button("Save")).to_be_hidden()
    expect(console.alert).to_have_count(0)

    console.press("Undo")
    expect(console.result).to_have_text("Restored 1 key.")
    assert get_text(client, counter) == "3"


def test_a_counter_is_deleted_in_the_tree(console: Console, client: Client, counter: str) -> None:
    """The question says that the user has not seen the value."""
    console.check("counter")
    console.press("Delete selected")
    console.confirm("Delete")
    console.press("Delete anyway")
    console.confirm("Delete")
    expect(console.alert).to_contain_text("keeps changing")
    console.press("Delete anyway")
    expect(console.dialog("Delete")).to_contain_text("not seen")
    client.increment(counter)
    console.confirm("Delete")
    expect(console.result).to_have_text("Deleted 1 key.")
    console.press("Undo")
    expect(console.result).to_have_text("Restored 1 key.")
    assert get_text(client, counter) == "4"


def test_a_version_of_a_counter_is_restored_anyway(console: Console, client: Client, counter: str) -> None:
    """The chosen version stays selected."""
    client.increment(counter)
    console.press("History")
    versions = console.page.get_by_role("dialog").get_by_role("radio")
    versions.last.check()
    console.press("Restore")
    expect(versions).to_have_count(3)
    expect(versions.last).to_be_checked()
    console.press("Restore anyway")
    expect(console.alert).to_contain_text("keeps changing")
    console.press("Restore anyway")
    expect(console.result).to_contain_text("Restored")
    assert get_text(client, counter) == "1"


def test_a_counter_is_replaced_by_a_copy(console: Console, client: Client, key: str, counter: str) -> None:
    """It changes each time that the user reads the question."""
    client.put(f"{key}/zero", 0, ack="stored")
    console.read(f"{key}/zero", "0")
    console.copy_key("Duplicate", counter)
    for message in ("already exists", "keeps changing"):
        expect(console.alert).to_contain_text(message)
        client.increment(counter)
        console.press("Replace that key")
    expect(console.result).to_contain_text("Copied")
    assert get_text(client, counter) == "0"


def test_one_conflict_in_the_tree_does_not_turn_the_check_off(console: Console, client: Client, key: str) -> None:
    """The button "Delete anyway" applies to the version that the list shows."""
    client.put(f"{key}/a", 1, ack="stored")
    console.open(f"keys?prefix={key}/")
    console.check("a")
    console.press("Delete selected")
    client.put(f"{key}/a", 2, ack="stored")
    console.confirm("Delete")
    console.press("Delete anyway")
    client.put(f"{key}/a", 3, ack="stored")
    with console.page.expect_response("**/kv?*") as deletion:
        console.confirm("Delete")
    assert deletion.value.status == 412


def test_one_conflict_in_the_history_does_not_turn_the_check_off(console: Console, client: Client, key: str) -> None:
    """The button "Restore anyway" applies to the version that the list shows."""
    for value in (1, 2):
        client.put(key, value, ack="stored")
    console.read(key, "2")
    console.press("History")
    versions = console.page.get_by_role("dialog").get_by_role("radio")
    versions.last.check()
    client.put(key, 3, ack="stored")
    console.press("Restore")
    expect(versions).to_have_count(3)

    client.put(key, 4, ack="stored")
    console.press("Restore anyway")
    expect(versions).to_have_count(4)
    assert get_text(client, key) == "4"


def test_a_copy_checks_a_key_that_has_stopped_changing(console: Console, client: Client, key: str) -> None:
    """The user returns to the question an hour later."""
    client.put_many({key: 0, f"{key}2": 1}, ack="stored")
    console.read(key, "0")
    console.copy_key("Duplicate", f"{key}2")
    expect(console.alert).to_contain_text("already exists")
    client.put(f"{key}2", 2, ack="stored")
    console.press("Replace that key")
    expect(console.alert).to_contain_text("keeps changing")

    client.put(f"{key}2", 333, ack="stored")
    console.set_node_time(datetime.now(UTC) + timedelta(hours=1))
    console.press("Replace that key")
    expect(console.alert).to_contain_text("a value of 3 B")
    assert get_text(client, f"{key}2") == "333"
