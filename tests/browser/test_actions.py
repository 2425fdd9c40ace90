"""The console does what the user sees and asks for: no more, no less, and with a way back."""

from collections.abc import Iterator

import pytest
from playwright.sync_api import expect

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
def draft(console: Console, client: Client, key: str) -> Console:
    """Provide an editor in which "mine" replaces "second". The key has had "first" before."""
    client.put(key, "first", ack="stored")
    client.put(key, "second", ack="stored")
    console.read(key, "second")
    console.enter_value("mine")
    return console


def expect_selected(console: Console, *names: str) -> None:
    """Wait until exactly these rows are checked."""
    expect(console.tree.locator("[aria-checked=true]")).to_have_text(list(names))


# --- hidden and dropped actions ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("dialog", ["History", "Token"])
def test_no_shortcut_saves_behind_a_dialog(draft: Console, client: Client, key: str, dialog: str) -> None:
    """The shortcut works again when the dialog is closed."""
    draft.page.get_by_role("button", name=dialog, exact=True, include_hidden=True).dispatch_event("click")
    expect(draft.page.get_by_role("dialog")).to_be_visible()
    draft.page.keyboard.press("ControlOrMeta+S")
    draft.page.keyboard.press("Escape")

    draft.enter_value("last")
    draft.page.keyboard.press("ControlOrMeta+S")
    expect(draft.preview(key.removeprefix("test/"))).to_have_text('"last"')
    assert len(client.history(key).versions) == 3


def test_a_save_during_a_save_follows_it(draft: Console, client: Client, key: str) -> None:
    """What the user types after the second save is not saved, and stays in the form."""
    with draft.delay_requests("PUT"):
        draft.press("Save")
        draft.enter_value("more")
        draft.press("Save")
        draft.enter_value("unfinished")
        draft.ttl.fill("1h")
        expect(draft.result).to_have_text("Saving…")
    expect(draft.preview(key.removeprefix("test/"))).to_have_text('"more"')
    draft.expect_value("unfinished")
    expect(draft.ttl).to_have_value("1h")
    expect(draft.alert).to_have_count(0)


def test_a_deletion_during_a_save_follows_it(draft: Console, client: Client, key: str) -> None:
    """Its "Undo" brings back what was saved."""
    with draft.delay_requests("PUT"):
        draft.press("Save")
        draft.delete()
    expect(draft.result).to_have_text(f"Deleted {key}.")
    draft.press("Undo")
    expect(draft.result).to_have_text("Restored 1 key.")
    assert get_text(client, key) == '"mine"'


def test_a_failure_reaches_a_user_who_has_moved_on(draft: Console, client: Client, key: str) -> None:
    """The editor, which has the alert for a save, is not shown then."""
    with draft.delay_requests("PUT"):
        draft.press("Save")
        client.put(key, "theirs")
        draft.page.get_by_role("link", name="Status").click()
    expect(draft.alert).to_contain_text(f"Saving {key}")
    expect(draft.alert).to_contain_text("Your change was not made.")


def test_a_failure_at_the_top_stays_until_it_is_closed(draft: Console, key: str) -> None:
    """The user is busy elsewhere, and their next click must not remove the message."""
    held = []
    draft.page.route("**/raw*", lambda route: held.append(route), times=1)
    draft.press("Save")
    draft.open("status")
    expect(draft.verdict).to_be_visible()
    held[0].fulfill(status=500, json={"title": "Broken"})
    expect(draft.alert).to_contain_text(f"Saving {key}")

    draft.open("settings")
    expect(draft.page.get_by_role("table", name="Limits")).to_be_visible()
    expect(draft.alert).to_contain_text("Broken")
    draft.press("Close message")
    expect(draft.alert).to_have_count(0)


def test_a_waiting_action_does_not_wipe_a_result(draft: Console, key: str) -> None:
    """Its progress appears beside the result of the action before it."""
    with draft.delay_requests("DELETE"):
        with draft.delay_requests("PUT"):
            draft.press("Save")
            draft.delete()
        expect(draft.result).to_have_text(f"Saved {key}. Deleting…")
    expect(draft.result).to_have_text(f"Deleted {key}.")


def test_a_second_deletion_in_the_tree_is_refused_aloud(console: Console, client: Client, key: str) -> None:
    """The refusal ends with the first deletion, and the selection stays."""
    client.put_many({f"{key}/{name}": 1 for name in "ab"}, ack="stored")
    console.open(f"keys?prefix={key}/")
    console.check("a")
    with console.delay_requests("DELETE"):
        console.press("Delete selected")
        console.confirm("Delete")
        console.check("b")
        console.press("Delete selected")
        expect(console.alert).to_contain_text("Another deletion is running")
    expect(console.alert).to_have_count(0)
    expect_selected(console, "b")


def test_the_selection_outlasts_each_new_look_at_the_same_list(console: Console, client: Client, key: str) -> None:
    """That includes a key beyond the first page. A flat list has no row for a folder, and says so."""
    names = ["a/1", "a/2", "b/1", "b/2", *(f"n{number:03}" for number in range(110))]
    client.put_many({f"{key}/{name}": 1 for name in names}, ack="stored")
    console.open(f"keys?prefix={key}/")
    console.item("b/").click()
    console.tree.get_by_text("Show more").click()
    for name in ("a/", "2", "n105"):
        console.check(name)

    console.page.get_by_label("Show values").uncheck()
    expect(console.item("n105")).not_to_have_attribute("aria-description", "1")
    expect_selected(console, "a/", "2", "n105")
    console.press("Find")
    expect(console.item("n104")).to_have_count(0)
    expect_selected(console, "a/", "2", "n105")

    console.page.get_by_label("Flat list").check()
    expect(console.alert).to_contain_text("has lost 1 item")
    expect_selected(console, "b/2", "n105")
    console.page.get_by_label("Flat list").uncheck()
    expect_selected(console, "2", "n105")


# --- who has changed a key --------------------------------------------------------------------------------------------


def test_a_restore_is_the_change_of_the_user(draft: Console, client: Client, key: str) -> None:
    """The draft stays. A later write of another client is that of somebody else."""
    draft.press("History")
    draft.page.get_by_role("dialog").get_by_role("radio").last.check()
    draft.press("Restore")
    expect(draft.notice).to_have_text("Another action of yours changed this key. Your edits are not saved.")
    draft.press("Save")
    expect(draft.alert).to_contain_text("Another action of yours changed this key.")

    client.put(key, "their")
    expect(draft.notice).to_contain_text("Somebody else changed")


@pytest.mark.parametrize("name", ["k", "a/"], ids=["key", "folder"])
def test_a_deletion_in_the_tree_is_the_change_of_the_user(
    console: Console, client: Client, key: str, name: str
) -> None:
    """So is its undo."""
    client.put_many({f"{key}/a/k": "first", f"{key}/b": 1}, ack="stored")
    console.open(f"keys?prefix={key}/&key={key}/a/k")
    console.expect_value("first")
    console.enter_value("mine")
    console.check(name)
    console.press("Delete selected")
    console.confirm("Delete")
    expect(console.notice).to_contain_text("Another action of yours deleted this key.")
    console.press("Undo")
    expect(console.notice).to_contain_text("written again, with the same value")


# --- ways back --------------------------------------------------------------------------------------------------------


def test_a_rename_that_replaces_a_key_is_undone(console: Console, client: Client, key: str) -> None:
    """While the old name is taken, neither value is given up, and "Undo" stays."""
    client.put(key, "source", ack="stored")
    client.put(f"{key}2", b"replaced", media_type="text/csv", ttl_s=600, ack="stored")
    replaced = client.get(f"{key}2")
    console.read(key, "source")
    console.copy_key("Rename", f"{key}2")
    console.press("Replace that key")
    expect(console.result).to_contain_text("and replaced its value")

    client.put(key, "new", ack="stored")
    console.press("Undo")
    expect(console.alert).to_contain_text("Cannot undo the rename")
    client.delete(key, ack="stored")
    console.press("Undo")
    expect(console.result).to_have_text("Restored 2 keys.")
    restored = client.get(f"{key}2")
    assert get_text(client, key) == '"source"'
    assert restored.text() == "replaced"
    assert restored.media_type == "text/csv"
    assert restored.expires_at == replaced.expires_at


@pytest.mark.parametrize("is_changed", [False, True], ids=["unchanged", "changed again"])
def test_save_anyway_is_undone(draft: Console, client: Client, key: str, is_changed: bool) -> None:
    """A later write stays."""
    client.put(key, "theirs")
    draft.press("Save")
    draft.press("Save anyway")
    expect(draft.result).to_contain_text("Saved")
    if is_changed:
        client.put(key, "later", ack="stored")
    draft.press("Undo")
    if is_changed:
        expect(draft.page.get_by_role("alert").filter(has_text="has not restored")).to_contain_text(
            "It has changed again."
        )
    else:
        expect(draft.result).to_have_text("Restored 1 key.")
    assert get_text(client, key) == ('"later"' if is_changed else '"theirs"')


def test_a_value_that_cannot_be_kept_is_deleted_only_on_request(console: Console, client: Client, key: str) -> None:
    """The page reads a value for "Undo" before it deletes the key."""
    client.put(f"{key}/a", 1, ack="stored")
    console.open(f"keys?prefix={key}/")
    console.page.route("**/raw*", lambda route: route.fulfill(status=500, json={"title": "Unreadable value"}))
    console.check("a")
    console.press("Delete selected")
    console.confirm("Delete")
    expect(console.alert).to_contain_text("cannot read the value")
    assert get_text(client, f"{key}/a") == "1"

    console.press("Delete without undo")
    expect(console.dialog("Delete")).to_contain_text("You cannot undo this.")
    console.confirm("Delete")
    expect(console.result).to_have_text("Deleted 1 key.")


@pytest.mark.parametrize(("status", "problem"), [(429, "rate-limited"), (503, "overloaded")])
def test_a_busy_node_is_no_reason_to_delete_without_undo(
    console: Console, client: Client, key: str, status: int, problem: str
) -> None:
    """The values can be read a moment later, so the deletion stops."""
    for name in "ab":
        client.put(f"{key}/{name}", 1, ack="stored")
    console.open(f"keys?prefix={key}/")
    document = {"type": f"/problems/{problem}", "title": "Busy"}
    console.page.route("**/raw*", lambda route: route.fulfill(status=status, json=document))
    console.check("a")
    console.check("b")
    console.press("Delete selected")
    console.confirm("Delete")
    expect(console.alert).to_contain_text("Could not delete 2 of 2")
    assert "without undo" not in console.alert.inner_text()
    expect(console.alert).to_contain_text("did not try the remaining 1")
    assert get_text(client, f"{key}/a") == "1"


def test_a_key_that_is_gone_is_not_deleted_anyway(draft: Console, client: Client, key: str) -> None:
    """A deletion without a condition could destroy a value that the user has never seen."""
    draft.choose("Delete")
    expect(draft.dialog("Delete")).to_contain_text("unsaved changes")
    client.delete(key, ack="stored")
    draft.confirm("Delete")
    expect(draft.result).to_contain_text("was already gone")
    expect(draft.button("Delete anyway")).to_have_count(0)
