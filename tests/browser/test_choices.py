"""The console does what the user has chosen, or says why it cannot."""

import re
from datetime import UTC, datetime, timedelta

import pytest
from playwright.sync_api import expect

from kvcore.client import Client
from tests.browser.console import Console, get_text


def leave_out_one_key(console: Console, client: Client, key: str) -> None:
    """Check a folder of 120 keys, of which 100 are shown, and uncheck one key."""
    client.put_many({f"{key}/other": 0} | {f"{key}/logs/{number:03}": number for number in range(120)}, ack="stored")
    console.open(f"keys?prefix={key}/")
    console.item("logs/").click()
    expect(console.item("001")).to_be_visible()
    console.check("logs/")
    console.check("001")


@pytest.mark.slow
def test_a_folder_without_one_key_is_deleted_only_if_all_is_shown(console: Console, client: Client, key: str) -> None:
    """The keys that are shown later are selected too, and all come back with "Undo"."""
    leave_out_one_key(console, client, key)
    console.press("Delete selected")
    expect(console.alert).to_contain_text("Nothing was deleted")

    console.item("Show more (100 shown)").click()
    expect(console.alert).to_have_count(0)
    console.press("Delete selected")
    console.confirm("Delete")
    expect(console.result).to_have_text("Deleted 119 keys.")
    assert list(client.keys(f"{key}/logs/")) == list(client.keys(f"{key}/logs/001"))
    assert get_text(client, f"{key}/logs/001") == "1"

    console.press("Undo")
    expect(console.result).to_have_text("Restored 119 keys.")


def test_a_refused_selection_can_be_cleared(console: Console, client: Client, key: str) -> None:
    """The keys that were not shown are then unselected too."""
    leave_out_one_key(console, client, key)
    console.press("Delete selected")
    expect(console.alert).to_contain_text("some of its keys are not shown")

    console.item("001").press("Escape")
    console.item("Show more (100 shown)").click()
    expect(console.item("119")).to_be_visible()
    expect(console.tree.get_by_role("treeitem", checked=True)).to_have_count(0)


def test_enter_moves_from_the_name_to_the_value(console: Console, client: Client, key: str) -> None:
    """No way of saving turns a missing value into an empty string, after which JSON would be text."""
    console.page.get_by_role("link", name="New key").click()
    console.key.fill(key)
    console.key.press("Enter")
    expect(console.value).to_be_focused()
    console.ttl.press("Enter")
    expect(console.alert).to_contain_text("The value is empty")
    assert client.get(key) is None

    console.enter_value('{"on":true}')
    console.save()
    assert get_text(client, key) == '{"on":true}'


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["json", "string", "text", "line"])
def test_a_conflict_shows_all_that_differs(console: Console, client: Client, key: str, kind: str) -> None:
    """The difference is at the end of a long value. The other user has also set an expiry."""

    def put(last: str, ttl_s: int | None = None) -> None:
        lines = [*(f"line {number}" for number in range(300)), last]
        values = {"json": lines, "string": "\n".join(lines), "text": "\n".join(lines).encode(), "line": " ".join(lines)}
        client.put(key, values[kind], media_type="text/plain" if kind == "text" else None, ttl_s=ttl_s)

    put("first")
    console.open_key(key)
    expect(console.value).to_contain_text("line 0")
    console.media_type.fill("text/plain" if kind == "text" else "application/json")
    console.ttl.fill("never")
    put("theirs", ttl_s=3600)
    console.press("Save")

    expect(console.alert.get_by_role("deletion")).to_contain_text(["theirs"])
    expect(console.alert.get_by_role("insertion")).to_contain_text(["first"])
    expect(console.alert).to_contain_text("The stored key expires on")


@pytest.mark.slow
def test_a_conflict_with_many_lines_has_pages(console: Console, client: Client, key: str) -> None:
    """The last line that differs can be reached."""
    client.put(key, b"first", media_type="text/plain")
    console.read(key, "first")
    console.enter_value("mine")
    client.put(key, "\n".join(map(str, range(1500))).encode(), media_type="text/plain")
    console.press("Save")
    console.alert.get_by_role("button", name="Show more").click()
    expect(console.alert.locator("del").last).to_have_text("1499")
    expect(console.alert.locator("ins")).to_have_text("mine")


@pytest.mark.parametrize("folder", ["", "test/"], ids=["all keys", "open folder"])
def test_starts_with_does_not_narrow_the_next_search(console: Console, client: Client, key: str, folder: str) -> None:
    """A folder that the user has opened still does."""
    needle = f"needle{len(folder)}"
    client.put_many({f"{key}/a/1": 1, f"{key}/b/{needle}": 1, f"elsewhere/{needle}": 1}, ack="stored")
    console.open(f"keys?prefix={folder}")
    for prefix, item in ((f"{key}/", "b/"), (f"{key}/a/", "1")):
        console.find(prefix)
        expect(console.item(item)).to_be_visible()
    console.item("1").click()
    console.expect_value("1")

    console.search(needle)
    expected = [f"{key}/b/{needle}"] if folder else [f"elsewhere/{needle}", f"{key}/b/{needle}"]
    expect(console.search_status).to_have_text(re.compile("searched$"))
    expect(console.tree.get_by_role("treeitem")).to_have_text(expected)


def test_a_time_to_live_has_weeks_and_any_case(console: Console, client: Client, key: str) -> None:
    """A capital M alone is refused, because it may mean months."""
    console.create(key, "1")
    for text, ttl_s in (("1H", 3600), ("1w", 604_800), ("1D 30M", 88_200)):
        console.ttl.fill(text)
        console.save()
        expect(console.ttl).to_have_value("")
        value = client.get(key)
        assert value
        assert value.expires_at
        assert abs(value.expires_at - datetime.now(UTC) - timedelta(seconds=ttl_s)) < timedelta(minutes=5)

    console.ttl.fill("6M")
    console.press("Save")
    expect(console.ttl).to_be_focused()


@pytest.mark.slow
def test_a_time_to_live_is_read_as_people_type_it(console: Console, client: Client, key: str) -> None:
    """A mistake is explained in the words of the form, and nothing is saved."""
    console.create(key, "1")
    mistakes = {"0": "1 second", "0m": "1 second", "99999999999d": "100 years", " 6 M": "months", "1M 15d": "months"}
    for text, advice in (mistakes | dict.fromkeys(["1 month", "1h 30", "-1h", "1,5h", "1.000s"], "1h30m")).items():
        console.ttl.fill(text)
        console.press("Save")
        assert advice in console.ttl.evaluate("field => field.validationMessage")
    assert client.get(key) is None

    for text, ttl_s in ((" 1h", 3600), ("30 min", 1800), ("1.5 Hours ", 5400), ("1 day and 2 hrs", 93_600), (" 9 ", 9)):
        console.ttl.fill(text)
        with console.page.expect_request(lambda request: request.method == "PUT") as saved:
            console.save()
        assert saved.value.url.endswith(f"&ttl={ttl_s}")


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["a/", "a/1"], ids=["folder", "beginning of a name"])
def test_starts_with_outlasts_a_reload(console: Console, client: Client, key: str, ending: str) -> None:
    """The field shows what narrows the list, and the next search covers the folder again."""
    client.put_many({f"{key}/a/1": 1, f"{key}/b/needle": 1}, ack="stored")
    console.open(f"keys?prefix={key}/")
    console.find(f"{key}/{ending}")
    console.item("1").click()
    console.page.reload()
    field = console.page.get_by_role("searchbox", name="Search keys")
    expect(field).to_have_value(f"{key}/{ending}")
    field.press("End")
    field.press("x")
    expect(console.page.get_by_label("How to match names")).to_have_value("prefix")

    console.search("needle")
    expect(console.tree.get_by_role("treeitem")).to_have_text([f"{key}/b/needle"])
