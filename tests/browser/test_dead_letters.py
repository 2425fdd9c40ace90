"""Dead letters: one action for one tap, on the letter that the user means."""

from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final
from unittest.mock import Mock

import pytest
from playwright.sync_api import Route, expect

from kvcore.client import Client
from tests.browser.console import PHONE, ConsoleFactory, get_text
from tests.support.poison_node import PoisonNode, poison_node

pytestmark = pytest.mark.slow

KEYS: Final = ["orders/c", "orders/a", "orders/" + "b" * 80]


@pytest.fixture
def letters_node(tmp_path: Path) -> Iterator[PoisonNode]:
    """Provide a node with three dead letters."""
    with poison_node(tmp_path) as node:
        for key in KEYS:
            node.dead_letter(key, 1, "the value violates the constraint total_is_positive")
        yield node


@pytest.mark.parametrize("is_slow", [True, False], ids=["slow node", "quick node"])
def test_a_double_tap_replays_one_letter(open_console: ConsoleFactory, letters_node: PoisonNode, is_slow: bool) -> None:
    """After a quick response, the second tap meets the button of the next letter."""
    console = open_console(letters_node.url, "dead-letters")
    page, replay = console.page, console.button("Replay").first
    requests: list[str] = []
    page.on("request", lambda request: requests.append(request.url) if request.method == "POST" else None)

    if is_slow:
        with console.delay_responses("/admin/dead-letters/replay"):
            replay.click()
            replay.click()
    else:
        replay.click()
        expect(page.get_by_role("rowheader")).to_have_count(2)
        replay.dispatch_event("click", {"detail": 2})
    expect(console.result).to_contain_text("Replayed 1 dead letter.")
    console.press("Reload")
    expect(page.get_by_role("rowheader")).to_have_text(KEYS[1:])
    assert len(requests) == 1


def test_a_replay_brings_back_a_deleted_key_only_on_request(
    open_console: ConsoleFactory, letters_node: PoisonNode
) -> None:
    """The skipped letter is counted and named, and stays in the list."""
    with Client(letters_node.url) as client:
        client.delete_prefix(KEYS[1])
        console = open_console(letters_node.url, "dead-letters")
        console.page.get_by_label("Select all").check()
        console.press("Replay selected")
        expect(console.result).to_have_text("Replayed 2 dead letters. 1 was not stored.")
        expect(console.alert).to_contain_text("Skipped 1 dead letter")
        expect(console.alert.get_by_role("listitem")).to_have_text([f"{KEYS[1]}: The key was deleted since."])
        expect(console.page.get_by_role("rowheader")).to_have_text([KEYS[1]])
        assert get_text(client, KEYS[1]) is None

    console.press("Replay anyway")
    expect(console.result).to_have_text("Replayed 1 dead letter.")
    expect(console.page.get_by_role("rowheader")).to_have_count(0)


def test_a_replay_names_the_letters_that_it_has_not_stored(
    open_console: ConsoleFactory, letters_node: PoisonNode
) -> None:
    """A letter that is refused again stays, with its new reason. A superseded letter stays too."""
    console = open_console(letters_node.url, "dead-letters")
    letters_node.reason.write_text("still not")
    console.button("Replay").first.click()
    expect(console.alert).to_contain_text("Kept 1 dead letter that the node or the store has refused again.")
    expect(console.alert.get_by_role("listitem")).to_have_text([f"{KEYS[0]}: the store refuses this entry: still not"])
    expect(console.page.get_by_role("row").filter(has_text="still not")).to_have_count(1)
    expect(console.result).to_have_text("")

    letters_node.reason.unlink()
    with Client(letters_node.url) as client:
        client.put(KEYS[1], "newer", ack="stored")
    console.page.get_by_label("Select all").check()
    console.press("Replay selected")
    expect(console.result).to_have_text("Replayed 2 dead letters. 1 was not stored.")
    expect(console.alert).to_contain_text("Kept 1 dead letter whose key has a newer write")
    expect(console.alert.get_by_role("listitem")).to_have_text([KEYS[1]])
    expect(console.page.get_by_role("rowheader")).to_have_text([KEYS[1]])


def test_a_replay_names_each_of_many_letters(open_console: ConsoleFactory, letters_node: PoisonNode) -> None:
    """The table does not say which letters are superseded."""
    keys = [f"many/{number:02}" for number in range(12)]
    with Client(letters_node.url) as client:
        for key in keys:
            letters_node.dead_letter(key, 1, "refused")
            client.put(key, 2, ack="stored")
    console = open_console(letters_node.url, "dead-letters")
    console.page.get_by_label("Select all").check()
    console.press("Replay selected")
    console.alert.get_by_text("2 more").click()
    expect(console.alert.get_by_role("listitem")).to_have_text(keys)


def test_replay_anyway_is_offered_only_if_it_can_store(open_console: ConsoleFactory, letters_node: PoisonNode) -> None:
    """The store has a newer delete of the first key, and the second letter has expired."""
    with Client(letters_node.url) as client:
        client.delete(KEYS[0], ack="stored")

    def expire(route: Route) -> None:
        document: Any = route.fetch().json()
        document["data"]["results"][1]["result"] = "expired"
        route.fulfill(json=document)

    console = open_console(letters_node.url, "dead-letters")
    console.page.route("**/admin/dead-letters/replay", expire)
    console.page.get_by_label("Select all").check()
    console.press("Replay selected")
    expect(console.alert.get_by_role("listitem")).to_have_text([KEYS[1], f"{KEYS[0]}: The key was deleted since."])
    expect(console.button("Replay anyway")).to_have_count(0)


@pytest.mark.parametrize("fails", [False, True])
def test_a_replay_goes_on_with_the_remaining_letters(
    open_console: ConsoleFactory, letters_node: PoisonNode, fails: bool
) -> None:
    """The node reaches one letter in each request. If a later request fails, the earlier results are still shown."""

    def replay_first(route: Route) -> None:
        first, *remaining = route.request.post_data_json["ids"]
        if fails and not remaining:
            route.abort()
        else:
            document: Any = route.fetch(post_data={"ids": [first]}).json()
            route.fulfill(json={"data": document["data"] | {"remaining": remaining}})

    console = open_console(letters_node.url, "dead-letters")
    console.page.route("**/admin/dead-letters/replay", replay_first)
    console.page.get_by_label("Select all").check()
    console.press("Replay selected")
    expect(console.result).to_have_text(f"Replayed {2 if fails else 3} dead letters.")
    expect(console.page.get_by_role("rowheader")).to_have_text(KEYS[2:] if fails else [])
    expect(console.alert).to_have_count(int(fails))


def test_a_waiting_action_keeps_the_results_before_it(open_console: ConsoleFactory, letters_node: PoisonNode) -> None:
    """The first replay keeps a superseded letter, and the second one skips a letter."""
    with Client(letters_node.url) as client:
        client.put(KEYS[0], 2, ack="stored")
        client.delete(KEYS[1], ack="stored")
    console = open_console(letters_node.url, "dead-letters")
    with console.delay_responses("/admin/dead-letters/replay"):
        console.button("Replay").first.click()
        console.button("Replay").nth(1).click()
    expect(console.alert.get_by_role("listitem")).to_have_text([KEYS[0], f"{KEYS[1]}: The key was deleted since."])

    console.button("Replay").last.click()
    expect(console.result).to_have_text("Replayed 1 dead letter.")
    expect(console.alert).to_have_count(0)


def test_closing_a_letter_returns_to_its_row(open_console: ConsoleFactory, letters_node: PoisonNode) -> None:
    """The letter opens below the whole list. It stays open while an action on another letter ends."""
    for number in range(20):
        letters_node.dead_letter(f"many/{number}", 1, "refused")
    console = open_console(letters_node.url, "dead-letters", **PHONE)
    with console.delay_responses("/admin/dead-letters/replay"):
        console.button("Replay").last.tap()
        console.button("Show").first.tap()
        expect(console.button("Close")).to_be_visible()
    expect(console.result).to_have_text("Replayed 1 dead letter.")

    console.button("Close").tap()
    expect(console.button("Show").first).to_be_in_viewport(ratio=1)


def test_a_discard_waits_for_a_running_replay(open_console: ConsoleFactory, letters_node: PoisonNode) -> None:
    """The user has confirmed it, so it must not be dropped."""
    console = open_console(letters_node.url, "dead-letters")
    with console.delay_responses("/admin/dead-letters/replay"):
        console.button("Replay").first.click()
        console.button("Discard").nth(1).click()
        console.confirm("Discard")
    expect(console.page.get_by_role("rowheader")).to_have_text(KEYS[2:])
    expect(console.result).to_have_text("Replayed 1 dead letter. Discarded 1 dead letter.")


def test_a_discard_names_the_key_and_keeps_the_order(open_console: ConsoleFactory, letters_node: PoisonNode) -> None:
    """RabbitMQ moves the letters that were read to the end of its queue."""

    def reverse(route: Route) -> None:
        document: Any = route.fetch().json()
        route.fulfill(json={"data": document["data"][::-1]})

    console = open_console(letters_node.url, "dead-letters")
    expect(console.page.get_by_role("rowheader")).to_have_text(KEYS)
    console.page.route("**/admin/dead-letters?*", reverse)
    console.button("Discard").nth(1).click()
    expect(console.dialog("Discard").get_by_role("listitem")).to_have_text([KEYS[1]])
    console.confirm("Discard")
    expect(console.page.get_by_role("rowheader")).to_have_text([KEYS[0], KEYS[2]])


def test_a_phone_shows_that_a_letter_is_a_delete(open_console: ConsoleFactory, letters_node: PoisonNode) -> None:
    """Its replay would remove the key."""

    def turn_into_delete(route: Route) -> None:
        document: Any = route.fetch().json()
        document["data"][0]["op"] = "delete"
        route.fulfill(json=document)

    console = open_console(letters_node.url, "dead-letters", **PHONE)
    console.page.route("**/admin/dead-letters?*", turn_into_delete)
    console.press("Reload")
    expect(console.page.get_by_role("cell", name="delete", exact=True)).to_be_visible()


@pytest.mark.parametrize("width", [320, 390, 768])
def test_the_buttons_fit_a_small_screen(open_console: ConsoleFactory, letters_node: PoisonNode, width: int) -> None:
    """So does the letter that "Show" opens."""
    console = open_console(letters_node.url, "dead-letters", **PHONE | {"viewport": {"width": width, "height": 900}})
    expect(console.button("Show")).to_have_count(3)
    for button in console.page.get_by_role("table").get_by_role("button").all():
        expect(button).to_be_in_viewport(ratio=1)

    console.page.set_viewport_size({"width": width, "height": 600})
    console.button("Show").first.tap()
    expect(console.page.get_by_role("group", name="Value")).to_be_in_viewport(ratio=1)


def test_the_selection_and_the_focus_outlast_an_action(open_console: ConsoleFactory, letters_node: PoisonNode) -> None:
    """Each action lists the letters again."""
    console = open_console(letters_node.url, "dead-letters")
    selected = console.page.get_by_label(f"Select {KEYS[1]}")
    selected.check()
    console.button("Replay").first.press("Enter")
    expect(console.result).to_contain_text("Replayed 1 dead letter.")
    expect(selected).to_be_checked()
    expect(console.button("Reload")).to_be_focused()

    console.button("Show").last.press("Enter")
    console.button("Close").press("Enter")
    expect(console.button("Show").last).to_be_focused()


def test_a_letter_that_is_cut_can_be_downloaded(open_console: ConsoleFactory, letters_node: PoisonNode) -> None:
    """The file has the exact bytes, although the page indents JSON and shows only the beginning of each value."""
    values = {
        "application/json": b' {"n":1.0, "text":"%s"}\n' % ("é" * 30_000).encode(),
        "application/octet-stream": bytes(range(256)) * 20,
    }
    with Client(letters_node.url) as client:
        for media_type, value in values.items():
            typed_client = Mock(wraps=client, put=partial(client.put, media_type=media_type))
            letters_node.put_and_reject(typed_client, "cut", value, "refused")
    console = open_console(letters_node.url, "dead-letters")

    for row, (media_type, value) in enumerate(values.items(), start=len(KEYS)):
        console.button("Show").nth(row).click()
        letter = console.page.get_by_role("region", name="Dead letter", exact=True)
        expect(letter).to_contain_text(media_type)
        expect(letter).to_contain_text("Only the beginning is shown.")
        assert console.download("Download") == value


def test_show_opens_the_letter_that_was_pressed_last(open_console: ConsoleFactory, letters_node: PoisonNode) -> None:
    """The response for the first letter arrives after that for the second."""
    console = open_console(letters_node.url, "dead-letters")
    heading, routes = console.page.locator("#letter-key"), []
    console.page.route("**/admin/dead-letters/*", lambda route: routes.append(route), times=1)
    console.button("Show").first.click()
    console.button("Show").nth(1).click()
    expect(heading).to_have_text(KEYS[1])

    with console.page.expect_request_finished(lambda request: request == routes[0].request):
        routes[0].continue_()
    with console.page.expect_response("**/admin/dead-letters?*"):
        console.press("Reload")
    expect(heading).to_have_text(KEYS[1])


def test_a_letter_that_is_gone_leaves_the_list(open_console: ConsoleFactory, letters_node: PoisonNode) -> None:
    """Another operator has discarded it."""
    console = open_console(letters_node.url, "dead-letters")
    expect(console.page.get_by_role("rowheader")).to_have_text(KEYS)
    with Client(letters_node.url) as client:
        client.admin.discard([letter.id for letter in client.admin.dead_letters() if letter.key == KEYS[0]])
    console.button("Show").first.click()
    expect(console.alert).to_contain_text("No such dead letter")
    expect(console.page.get_by_role("rowheader")).to_have_text(KEYS[1:])


def test_a_replayed_delete_is_no_error(open_console: ConsoleFactory, letters_node: PoisonNode) -> None:
    """The console still names the key that it has deleted."""

    def turn_into_delete(route: Route) -> None:
        document: Any = route.fetch().json()
        document["data"]["results"][0]["is_delete"] = True
        route.fulfill(json=document)

    console = open_console(letters_node.url, "dead-letters")
    console.page.route("**/admin/dead-letters/replay", turn_into_delete)
    console.button("Replay").first.click()
    expect(console.result).to_have_text("Replayed 1 dead letter.")
    expect(console.alert).to_have_count(0)
    expect(console.page.get_by_role("status").filter(has_text="Deleted the key")).to_contain_text(KEYS[0])
