"""The console behind proxies that compress responses."""

from pathlib import Path

import pytest
from playwright.sync_api import expect

from kvcore.client import Client
from tests.browser.console import ConsoleFactory, get_text
from tests.support.compressing_proxies import PROXIES, compressing_proxy
from tests.support.poison_node import PoisonNode


@pytest.mark.slow
@pytest.mark.parametrize("proxy", PROXIES)
def test_a_key_is_edited_and_changes_arrive(
    open_console: ConsoleFactory, node: PoisonNode, client: Client, tmp_path: Path, proxy: str
) -> None:
    """A save has the version from a changed ETag as its condition, and the proxy does not hold back changes."""
    key, text = f"{proxy}-note", "tea" * 200
    client.put(key, text, ack="stored")
    with compressing_proxy(proxy, node.url, tmp_path) as url:
        console = open_console(url)
        console.read(key, text)
        console.enter_value("2")
        console.save()
        assert get_text(client, key) == '"2"'

        client.put(key, 3)
        console.expect_value("3")
        client.delete(key)
        expect(console.item(key)).to_have_count(0)
