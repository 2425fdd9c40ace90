"""Conditional edits: nobody overwrites a change that they have not seen."""

from datetime import UTC, datetime, timedelta

import pytest
from playwright.sync_api import Route, expect

from kvcore.client import Client, EntryToRestore
from tests.browser.console import Console, get_text

pytestmark = pytest.mark.slow


def refuse_conditions(route: Route) -> None:
    """Respond as a node does whose store is down."""
    if "if-match" in route.request.headers:
        problem = {"type": "/problems/unavailable", "title": "Unavailable", "status": 503, "detail": "store"}
        route.fulfill(status=503, content_type="application/problem+json", json=problem)
    else:
        route.continue_()


@pytest.fixture
def conflict(console: Console, client: Client, key: str) -> Console:
    """Provide an edit that was refused because another client came first."""
    client.put(key, "first")
    console.read(key, "first")
    console.enter_value("mine")
    client.put(key, "theirs")
    console.press("Save")
    expect(console.alert).to_contain_text('"theirs"')
    assert get_text(client, key) == '"theirs"'
    console.expect_value("mine")
    return console


def test_a_refused_edit_can_be_discarded(conflict: Console, client: Client, key: str) -> None:
    """The editor then has the new value, and the next edit is based on it."""
    conflict.press("Discard my change")
    conflict.expect_value("theirs")
    expect(conflict.alert).to_have_count(0)
    conflict.enter_value("both")
    conflict.save()
    assert get_text(client, key) == '"both"'


def test_a_refused_edit_can_be_forced(conflict: Console, client: Client, key: str) -> None:
    """It replaces the value that was shown, and no later one."""
    client.put(key, "a third")
    conflict.press("Save anyway")
    expect(conflict.alert).to_contain_text('"a third"')
    assert get_text(client, key) == '"a third"'
    conflict.press("Save anyway")
    expect(conflict.result).to_contain_text("Saved")
    assert get_text(client, key) == '"mine"'


def test_a_forced_edit_is_validated(conflict: Console, client: Client, key: str) -> None:
    """The unknown unit in `2y` must not be read as seconds."""
    conflict.ttl.fill("2y")
    conflict.press("Save anyway")
    expect(conflict.ttl).to_be_focused()
    assert get_text(client, key) == '"theirs"'

    conflict.ttl.fill("14d")
    conflict.press("Save anyway")
    expect(conflict.result).to_contain_text("Saved")


def test_a_new_key_does_not_replace_an_existing_one(console: Console, client: Client, key: str) -> None:
    """The console says that the key exists, and shows its value."""
    client.put(key, "theirs")
    console.create(key, '"mine"')
    console.press("Save")
    expect(console.alert).to_contain_text("This key already exists")
    expect(console.alert).to_contain_text('"theirs"')
    assert get_text(client, key) == '"theirs"'


def test_a_changed_key_is_not_deleted(console: Console, client: Client, key: str) -> None:
    """The condition applies to deletes as well, until the user has seen the new value."""
    client.put(key, "first")
    console.read(key, "first")
    console.choose("Delete")
    client.put(key, "theirs")
    console.confirm("Delete")
    expect(console.alert).to_contain_text('"theirs"')
    assert get_text(client, key) == '"theirs"'
    console.press("Delete anyway")
    expect(console.result).to_contain_text("Deleted")
    assert client.get(key) is None


def test_a_save_that_the_browser_repeats_is_not_a_conflict(console: Console, client: Client, key: str) -> None:
    """Browsers send a request again if its connection is lost."""

    def send_twice(route: Route) -> None:
        if route.request.method == "PUT":
            assert route.fetch(post_data=b'"mine"').ok
        route.continue_()

    client.put(key, "first")
    console.read(key, "first")
    console.enter_value("mine")
    console.page.route("**/raw*", send_twice)
    with console.page.expect_response(lambda response: response.request.method == "PUT") as repeated:
        console.press("Save")
    assert repeated.value.status == 200


def test_the_queue_takes_a_change_while_the_store_is_down(console: Console, client: Client, key: str) -> None:
    """The default `ack` of this node is `stored`, which would need the store."""
    client.put(key, "first")
    console.read(key, "first")
    console.enter_value("mine")
    console.page.route("**/raw*", refuse_conditions)
    console.press("Save")
    expect(console.button("Save anyway")).to_be_visible()
    with console.page.expect_response("**/raw?*ack=accepted") as saved:
        console.press("Save anyway")
    assert saved.value.status == 202, saved.value.text()


def test_a_long_version_has_the_time_of_its_write_and_fits_a_phone(console: Console, client: Client, key: str) -> None:
    """The version of a conditional write begins with that of an older write, here from 2024."""
    version = "0190b0a3c4d80000a1b2c3d4" + "0198f3a7c2d10000a1b2c3d4"
    client.admin.restore([EntryToRestore(key, b"1", "application/json", version)])
    console.page.set_viewport_size({"width": 320, "height": 640})
    console.read(key, "1")
    expect(console.get_property("Modified")).to_contain_text("2025")
    expect(console.get_property("Version")).to_contain_text(version)
    assert console.page.evaluate("document.documentElement.scrollWidth") <= 320


def test_the_conflict_of_a_delete_shows_no_edit(console: Console, client: Client, key: str) -> None:
    """It shows what the other user has changed."""
    client.put(key, "first")
    console.read(key, "first")
    console.choose("Delete")
    client.put(key, "theirs")
    console.confirm("Delete")
    expect(console.alert.get_by_role("deletion")).to_have_text('"first"')
    expect(console.alert.get_by_role("insertion")).to_have_text('"theirs"')
    expect(console.alert).not_to_contain_text("yours")
    console.press("Keep the key")
    console.expect_value("theirs")
    expect(console.alert).to_have_count(0)


def test_two_quick_writes_do_not_turn_the_check_off(console: Console, client: Client, key: str) -> None:
    """The console has seen both of them."""
    client.put(key, "first")
    console.read(key, "first")
    console.enter_value("mine")
    client.put(key, "second", ack="stored")
    expect(console.notice).to_contain_text("Somebody else")
    client.put(key, "third", ack="stored")
    console.press("Save")
    expect(console.alert).to_contain_text('"third"')

    client.put(key, "unseen", ack="stored")
    console.press("Save anyway")
    expect(console.alert).to_contain_text('"unseen"')
    assert get_text(client, key) == '"unseen"'


def test_a_key_that_has_stopped_changing_is_checked_again(conflict: Console, client: Client, key: str) -> None:
    """The user returns to the message an hour later."""
    client.put(key, "third", ack="stored")
    conflict.press("Save anyway")
    expect(conflict.alert).to_contain_text("keeps changing")

    client.put(key, "unseen", ack="stored")
    conflict.set_node_time(datetime.now(UTC) + timedelta(hours=1))
    conflict.press("Save anyway")
    expect(conflict.alert).to_contain_text('"unseen"')
    expect(conflict.alert).not_to_contain_text("keeps changing")
    assert get_text(client, key) == '"unseen"'


def test_the_queue_is_not_offered_after_a_conflict(console: Console, client: Client, key: str) -> None:
    """The store goes down before the console can read the other value."""
    client.put(key, "first")
    console.refuse_feed()
    console.read(key, "first")
    console.enter_value("mine")
    client.put(key, "unseen", ack="stored")

    def refuse_reads(route: Route) -> None:
        if route.request.method == "GET":
            route.fulfill(status=503, json={"title": "Unavailable"})
        else:
            route.continue_()

    console.page.route("**/raw*", refuse_reads)
    console.press("Save")
    expect(console.alert).to_contain_text("Unavailable")
    expect(console.button("Save anyway")).to_have_count(0)
    expect(console.alert).to_contain_text("The key has changed")


@pytest.mark.parametrize("has_ended", [True, False], ids=["outage has ended", "cache has the change"])
def test_the_queue_does_not_skip_a_possible_check(console: Console, client: Client, key: str, has_ended: bool) -> None:
    """Somebody else writes the key while the offer to use the queue is on the screen."""
    client.put(key, "first")
    console.read(key, "first")
    console.enter_value("mine")
    console.page.route("**/raw*", refuse_conditions)
    console.press("Save")
    expect(console.alert).to_contain_text("The queue can still take the change")

    if has_ended:
        console.page.unroute("**/raw*")
    client.put(key, "unseen", ack="stored")
    console.press("Save anyway")
    expect(console.alert).to_contain_text('"unseen"')
    assert get_text(client, key) == '"unseen"'
