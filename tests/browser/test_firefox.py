"""The console in Firefox. All other tests use Chromium."""

import json
from pathlib import Path

import pytest

from deploy.servers.nodes import running_node
from kvcore.client import Client
from tests.browser.console import get_text
from tests.support.firefox import running_firefox
from tests.support.tokens import hash_token, new_token


@pytest.mark.slow
def test_the_sign_in_form_and_each_view_work(tmp_path: Path) -> None:
    """The form loads the console through blobs and an import map, under a strict Content-Security-Policy."""
    token, field = new_token(), ".cm-content, #text textarea"
    tokens = json.dumps([{"name": "all", "sha256": hash_token(token).hex(), "scopes": ["read", "write", "admin"]}])
    settings = {"profile": "memory", "auth.tokens": tokens, "auth.open_console": "false", "history.prefixes": '["a/"]'}
    with running_node(settings) as node, Client(node.url, token=token) as client, running_firefox(tmp_path) as tab:
        client.put_many({"a/key": 1, "b/key": 1}, ack="stored")
        tab.open(f"{node.url}/#keys?key=a/key")
        for typed, selector, text in (("wrong", "[role=alert]", "not valid"), (token, "#key-name", "a/key")):
            tab.fill("#token", typed)
            tab.click("button", "Sign in")
            tab.find(selector, text)

        tab.fill(field, "22")
        tab.click("#save")
        tab.find("#result", "Saved")
        assert get_text(client, "a/key") == "22"
        client.put("a/key", 333)
        tab.find(".preview", "333")
        tab.find("#properties", "3 B")

        tab.click("#history-open")
        tab.click("#versions label:last-child")
        tab.click("#restore")
        tab.find("#result", "Restored")
        assert get_text(client, "a/key") == "1"

        tab.click("#tree li:last-child .checkbox")
        tab.click("#delete-checked")
        tab.click("#confirm-yes")
        tab.find("#result", "Deleted 1 key.")
        tab.click("nav a", "Deletions")
        tab.find("#deletions", "b/")
        tab.click("#undo")
        tab.find("#result", "Restored 1 key.")

        for link, selector, text in (
            ("Status", "#headline", "healthy"),
            ("Tokens", "#tokens", "From the configuration"),
            ("Dead letters", "#letters-note", "no dead letters"),
            ("Settings", "#settings", "auth.open_console"),
        ):
            tab.click("nav a", link)
            tab.find(selector, text)

        tab.reload()
        tab.click("#sign-out")
        tab.find("button", "Sign in")
        assert tab.errors == []
