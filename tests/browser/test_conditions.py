"""Conditional edits: nobody overwrites a change that they have not seen."""

import pytest
from playwright.sync_api import Route, expect

from kvcore.client import Client, EntryToRestore
from tests.browser.console import Console, get_text

pytestmark = pytest.mark.slow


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

    def refuse_conditions(route: Route) -> None:
        if "if-match" in route.request.headers:
            problem = {"type": "/problems/unavailable", "title": "Unavailable", "status": 503, "detail": "store"}
            route.fulfill(status=503, content_type="application/problem+json", json=problem)
        else:
            route.continue_()

    client.put(key, "first")
    console.read(key, "first")
    console.enter_value("mine")
    console.page.route("**/raw*", refuse_conditions)
    console.press("Save")
    expect(console.button("Save anyway")).to_be_visible()
    with console.page.expect_response(lambda response: response.request.method == "PUT") as saved:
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
