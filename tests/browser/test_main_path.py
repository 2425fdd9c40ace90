"""The most important path through the console."""

import pytest
from playwright.sync_api import expect

from kvcore.client import Client
from tests.browser.console import Console, get_text


def test_a_key_is_created_found_changed_and_deleted(console: Console, client: Client, key: str) -> None:
    """All of it works, without errors in the browser and without requests to other hosts."""
    console.create(key, '{"n": 1}')
    console.save()
    assert get_text(client, key) == '{"n": 1}'

    client.put("elsewhere", 1)
    console.open("keys")
    console.page.reload()
    expect(console.item("elsewhere")).to_be_visible()
    console.find("test/")
    expect(console.item("elsewhere")).to_have_count(0)
    client.delete("elsewhere")
    console.item(key.removeprefix("test/")).click()
    console.expect_value('{\n"n": 1\n}')
    console.enter_value('{"n": 2}')
    console.save()
    assert get_text(client, key) == '{"n": 2}'

    console.delete()
    expect(console.result).to_contain_text("Deleted")
    expect(console.item(key.removeprefix("test/"))).to_have_count(0)
    expect(console.alert).to_have_count(0)
    assert get_text(client, key) is None


@pytest.mark.slow
def test_a_word_is_saved_as_a_string(console: Console, client: Client, key: str) -> None:
    """`kvctl put` does the same. Like `kvctl edit`, the console then keeps the value a string."""
    console.create(key, "valor123")
    console.save()
    console.expect_value("valor123")
    assert get_text(client, key) == '"valor123"'

    console.page.reload()
    console.expect_value("valor123")
    console.enter_value("42")
    console.save()
    assert client.get_json(key) == "42"

    console.media_type.fill("text/plain")
    console.save(changes_media_type=True)
    assert get_text(client, key) == "42"
