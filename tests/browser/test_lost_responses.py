"""A change whose response is lost is still the user's own, and can still be undone."""

from collections.abc import Iterator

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


def edit(console: Console, client: Client, key: str) -> None:
    """Open a key with the value "first", and type "mine"."""
    client.put(key, "first", ack="stored")
    console.read(key, "first")
    console.enter_value("mine")


def expect_doubt(console: Console) -> None:
    """Wait until the console admits that it does not know the outcome. A reload would lose the draft and "Undo"."""
    expect(console.alert).to_contain_text("may have been")
    expect(console.alert).not_to_contain_text("Reload")


def test_the_key_shows_that_a_save_has_arrived(console: Console, client: Client, key: str) -> None:
    """The next save is then no conflict."""
    console.refuse_feed()
    edit(console, client, key)
    console.ttl.fill("1h")
    with console.lose_responses():
        console.save()
    console.enter_value("more")
    console.save()
    assert get_text(client, key) == '"more"'


def test_the_error_of_a_proxy_does_not_mean_that_nothing_was_saved(console: Console, client: Client, key: str) -> None:
    """The proxy has given up, but the node has not."""

    def time_out(route: Route) -> None:
        route.fetch()
        route.fulfill(status=504, body="Gateway Timeout")

    console.refuse_feed()
    edit(console, client, key)
    console.page.route("**/raw*", time_out, times=1)
    console.save()


def test_the_feed_shows_that_a_save_has_arrived(console: Console, client: Client, key: str) -> None:
    """The error goes by itself when the connection is back."""
    edit(console, client, key)
    with console.lose_responses(is_offline=True):
        console.press("Save")
        expect_doubt(console)
    expect(console.result).to_have_text(f"Saved {key}.")
    expect(console.alert).to_have_count(0)
    expect(console.notice).to_be_empty()


@pytest.mark.parametrize("is_new", [False, True], ids=["existing key", "new key"])
@pytest.mark.parametrize("text", ["mine", "more"], ids=["same draft", "edited draft"])
def test_a_second_save_is_no_conflict(console: Console, client: Client, key: str, text: str, is_new: bool) -> None:
    """The first save has changed the version."""
    console.refuse_feed()
    if is_new:
        console.create(key, "mine")
    else:
        edit(console, client, key)
    with console.lose_responses(is_offline=True):
        console.press("Save")
        expect_doubt(console)

    console.enter_value(text)
    console.save()
    expect(console.get_property("Size")).to_have_text("6 B")
    expect(console.preview(key.removeprefix("test/"))).to_have_text(f'"{text}"')
    expect(console.alert).to_have_count(0)


def test_a_lost_save_does_not_excuse_the_write_of_somebody_else(console: Console, client: Client, key: str) -> None:
    """The other value even has the same size."""
    console.refuse_feed()
    edit(console, client, key)
    with console.lose_responses(is_offline=True):
        console.press("Save")
        expect_doubt(console)

    client.put(key, "hers")
    console.press("Save")
    expect(console.alert).to_contain_text("Somebody else changed")
    assert get_text(client, key) == '"hers"'


@pytest.mark.parametrize("is_offline", [False, True], ids=["online", "offline"])
@pytest.mark.parametrize("place", ["editor", "tree"])
def test_a_lost_deletion_has_an_undo(console: Console, client: Client, key: str, place: str, is_offline: bool) -> None:
    """Without a connection, the console says that it is not sure."""
    client.put(f"{key}/a", "first", ack="stored")
    console.open(f"keys?prefix={key}/&key={key}/a")
    console.expect_value("first")
    with console.lose_responses(is_offline=is_offline):
        if place == "editor":
            console.delete()
        else:
            console.check("a")
            console.press("Delete selected")
            console.confirm("Delete")
        expect(console.result).to_contain_text("may have been deleted" if is_offline else "Deleted")
    assert get_text(client, f"{key}/a") is None

    console.press("Undo")
    expect(console.result).to_have_text("Restored 1 key.")
    assert get_text(client, f"{key}/a") == '"first"'


def test_a_second_deletion_and_a_second_undo_succeed(console: Console, client: Client, key: str) -> None:
    """Both attempts share one "Undo"."""
    console.refuse_feed()
    client.put(key, "first", ack="stored")
    console.read(key, "first")
    with console.lose_responses(is_offline=True):
        console.delete()
        expect_doubt(console)
    console.delete()
    expect(console.result).to_have_text(f"Deleted {key}.")

    with console.lose_responses(is_offline=True):
        console.press("Undo")
        expect(console.result).to_contain_text("Press “Undo”")
    console.press("Undo")
    expect(console.result).to_have_text("Restored 1 key.")
    expect(console.button("Undo")).to_have_count(0)


def test_a_lost_page_of_a_folder_is_counted_and_undone(console: Console, client: Client, key: str) -> None:
    """Only a response has the id of the deletion."""

    def lose(route: Route) -> None:
        route.fetch()
        route.abort()

    client.put_many({f"{key}/a/1": 1, f"{key}/a/2": 2, f"{key}/b": 3}, ack="stored")
    console.open(f"keys?prefix={key}/")
    console.check("a/")
    console.page.route("**/keys?*ack=stored*", lose, times=1)
    console.press("Delete selected")
    console.confirm("Delete")
    expect(console.result).to_have_text("Deleted 2 keys.")
    console.press("Undo")
    expect(console.result).to_have_text("Restored 2 keys.")


@pytest.mark.parametrize("action", ["Rename", "Duplicate"])
def test_a_lost_replacement_is_finished_and_undone(console: Console, client: Client, key: str, action: str) -> None:
    """The second attempt finds that the first has arrived."""
    client.put_many({key: "source", f"{key}2": "replaced"}, ack="stored")
    console.read(key, "source")
    console.copy_key(action, f"{key}2")
    expect(console.alert).to_contain_text("already exists")
    with console.lose_responses(is_offline=True):
        console.press("Replace that key")
        expect_doubt(console)
    console.confirm(action)
    expect(console.heading).to_have_text(f"{key}2")

    console.press("Undo")
    console.expect_value("replaced")
    assert get_text(client, key) == '"source"'
    expect(console.button("Undo")).to_have_count(0)


def test_a_second_restore_is_no_conflict(console: Console, client: Client, key: str) -> None:
    """The list of versions is out of date after the first restore."""
    client.put(key, "first", ack="stored")
    client.put(key, "second", ack="stored")
    console.read(key, "second")
    console.press("History")
    console.page.get_by_role("dialog").get_by_role("radio").last.check()
    with console.lose_responses(is_offline=True):
        console.press("Restore")
        expect_doubt(console)
    console.press("Restore")
    expect(console.result).to_contain_text("Restored")
    console.expect_value("first")


def test_the_undo_of_a_deletion_that_never_arrived_restores_nothing(console: Console, client: Client, key: str) -> None:
    """The request was lost, and not its response."""
    client.put(key, "first", ack="stored")
    console.read(key, "first")
    console.page.route("**/kv?*", lambda route: route.abort())
    console.delete()
    expect(console.result).to_contain_text("may have been deleted")
    console.press("Undo")
    expect(console.result).to_have_text("There is nothing to undo, because the change was not made.")
