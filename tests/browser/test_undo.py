"""The "Undo" of a deletion: how long it stays, and what it reports."""

import json
from base64 import b64decode
from datetime import UTC, datetime, timedelta

import pytest
from playwright.sync_api import expect

from kvcore.client import Client
from tests.browser.console import BLOCKS_UNLOAD, Console, get_text


def delete_key(console: Console, client: Client, key: str, ttl_s: int | None = None) -> None:
    """Write a key, and delete it in the console."""
    client.put(key, "old", ttl_s=ttl_s)
    console.read(key, "old")
    console.delete()
    expect(console.result).to_have_text(f"Deleted {key}.")


def delete_folder(console: Console, client: Client, key: str) -> None:
    """Write a folder with three keys, and delete it in the console."""
    client.put_many({f"{key}/other": 1} | {f"{key}/a/{number}": 1 for number in range(3)}, ack="stored")
    console.open(f"keys?prefix={key}/")
    console.check("a/")
    console.press("Delete selected")
    console.confirm("Delete")
    expect(console.result).to_have_text("Deleted 3 keys.")


def test_an_undo_outlasts_other_results(console: Console, client: Client, key: str) -> None:
    """Other results include further deletions. A double click undoes only one."""
    delete_key(console, client, f"{key}/first")
    console.create(f"{key}/new", "1")
    console.save()
    expect(console.button("Undo")).to_have_accessible_description(f"Deleted {key}/first.")
    for name in ("second", "third"):
        delete_key(console, client, f"{key}/{name}")

    console.button("Dismiss").dblclick()
    for name in ("second", "first"):
        expect(console.button("Undo")).to_have_accessible_description(f"Deleted {key}/{name}.")
        console.press("Undo")
        expect(console.result).to_have_text("Restored 1 key.")
    expect(console.button("Undo")).to_have_count(0)
    assert [get_text(client, f"{key}/{name}") for name in ("first", "second", "third")] == ['"old"', '"old"', None]


@pytest.mark.slow
def test_all_undos_are_dismissed_at_once(console: Console, client: Client, key: str) -> None:
    """The bar is then gone."""
    for name in ("first", "second"):
        delete_key(console, client, f"{key}/{name}")
    console.press("Dismiss all 2")
    expect(console.page.locator("#result-bar")).to_be_hidden()


def test_a_second_undo_restores_nothing(console: Console, client: Client, key: str) -> None:
    """Another user has undone the deletion."""
    delete_folder(console, client, key)
    (deletion,) = (each for each in client.deletions() if each.prefix == f"{key}/a/")
    client.undo(deletion.id)
    console.press("Undo")
    expect(console.result).to_have_text("Restored 0 keys. An earlier undo had restored 3 keys.")


@pytest.mark.slow
def test_an_undo_skips_what_a_later_deletion_covers(console: Console, client: Client, key: str) -> None:
    """The user can undo the later deletion too, although it has found no keys, and so is in no list."""
    delete_folder(console, client, key)
    client.delete_prefix(f"{key}/a/1")
    console.press("Undo")
    expect(console.result).to_have_text("Restored 2 keys.")
    expect(console.alert).to_contain_text("Skipped 1 key.")
    expect(console.alert).to_contain_text("/a/1: A later deletion covers it.")

    console.press("Undo the later deletion too")
    console.confirm("Restore")
    expect(console.result).to_contain_text("Restored 1 key.")
    assert get_text(client, f"{key}/a/1") == "1"


@pytest.mark.slow
@pytest.mark.parametrize("days", [2, -2], ids=["ahead", "behind"])
def test_times_follow_the_clock_of_the_node(console: Console, client: Client, key: str, days: int) -> None:
    """The browser's clock is wrong by more than the lifetime of the key and of the undo."""
    console.page.clock.set_system_time(datetime.now(UTC) + timedelta(days=days))
    console.page.reload()
    delete_key(console, client, f"{key}/single", ttl_s=3600)
    console.press("Undo")
    expect(console.result).to_have_text("Restored 1 key.")
    console.read(f"{key}/single", "old")
    expect(console.get_property("Expires")).to_contain_text("in 59 minutes")

    delete_folder(console, client, key)
    console.open("deletions")
    expect(console.page.get_by_role("row").filter(has_text=f"{key}/a/")).to_contain_text("in 23 hours")


@pytest.mark.slow
def test_a_skipped_value_stays_until_it_is_discarded(console: Console, client: Client, key: str) -> None:
    """The page has the only copy of that value."""
    delete_key(console, client, key)
    client.put(key, "new", ack="stored")
    console.press("Undo")
    expect(console.alert).to_contain_text("Skipped 1 key.")
    expect(console.result).to_have_text("")
    console.read(key, "new")
    console.page.get_by_role("link", name="Status").click()
    expect(console.verdict).to_be_visible()
    assert console.download("Download 1 old value") == b'"old"'

    for name in ("Restore anyway", "Discard"):
        console.press(name)
        console.press("Cancel")
    assert console.page.evaluate(BLOCKS_UNLOAD)

    console.press("Discard")
    console.confirm("Discard")
    expect(console.alert).to_have_count(0)
    assert not console.page.evaluate(BLOCKS_UNLOAD)


@pytest.mark.slow
def test_many_skipped_values_are_one_file(console: Console, client: Client, key: str) -> None:
    """Browsers drop downloads that follow each other quickly."""
    values = {f"{key}/{number:02}": bytes([number, 255]) for number in range(12)}
    client.put_many(values, ack="stored")
    console.open(f"keys?prefix={key}/")
    expect(console.tree.get_by_role("treeitem")).to_have_count(12)
    console.page.get_by_label("Select the keys that are shown").check()
    console.press("Delete selected")
    console.confirm("Delete")
    expect(console.result).to_have_text("Deleted 12 keys.")

    client.put_many(dict.fromkeys(values, 1), ack="stored")
    console.press("Undo")
    lines = map(json.loads, console.download("Download 12 old values").splitlines())
    assert {line["key"]: b64decode(line["value_base64"]) for line in lines} == values


@pytest.mark.slow
def test_restore_anyway_replaces_only_the_value_that_it_shows(console: Console, client: Client, key: str) -> None:
    """That value gets an "Undo" of its own."""
    delete_key(console, client, key)
    client.put(key, "second", ack="stored")
    console.press("Undo")
    console.press("Restore anyway")
    client.put(key, "third", ack="stored")
    with console.page.expect_response("**/raw?*"):
        console.confirm("Restore")
    expect(console.alert).to_contain_text("Skipped 1 key.")
    assert get_text(client, key) == '"third"'

    console.press("Restore anyway")
    expect(console.dialog("Restore")).to_contain_text('"third"')
    console.confirm("Restore")
    expect(console.result).to_have_text("Restored 1 key.")
    assert get_text(client, key) == '"old"'

    console.press("Undo")
    console.read(key, "third")
