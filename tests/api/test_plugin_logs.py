"""What a plugin writes reaches the log of a real node."""

import json
from collections.abc import Iterator
from typing import Any

import pytest

from deploy.servers.nodes import NodeProcess

TOKEN = "Tk+93 hf/72Lq="  # noqa: S105 - an example
PLUGIN = """
import logging, threading, httpx, litestar, msgspec, structlog
import some_library, orders_helper
from kvcore.plugin import Secret, hookimpl

bound = structlog.get_logger().bind(part="early")
logging.getLogger(__name__).info("imported")
litestar.Litestar()
structlog.configure(processors=[structlog.dev.ConsoleRenderer()])

class Settings(msgspec.Struct):
    token: Secret

@hookimpl
def kvcore_settings():
    return Settings

@hookimpl
def kvcore_lifespan(plugin_settings):
    token = plugin_settings.token.reveal()
    litestar.Litestar().logger.info("mounted")
    client = httpx.Client(transport=httpx.MockTransport(lambda request: httpx.Response(200)))
    client.get(f"http://chat/bot{token}/send", params={"key": token})
    extra = {"count": 2, "tags": [token], "level": 3, "key": 7, "fields": token}
    logging.getLogger("any.name").debug("debugged", extra=extra)
    some_library.work()
    orders_helper.work()
    bound.debug("bound %s", 1, name=token)
    try:
        raise ConnectionError("refused")
    except OSError:
        structlog.get_logger().exception("failed")
    thread = threading.Thread(target=int, args=[token])
    thread.start()
    thread.join()
    print("printed")
"""
MODULE = "import logging\ndef work(): logging.getLogger('{0}').debug('{0}')"


@pytest.fixture(scope="module")
def lines(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[str]]:
    """Provide the output of a running node with that plugin."""
    folder = tmp_path_factory.mktemp("plugin")
    files = {
        "orders.py": PLUGIN,
        "orders_helper.py": MODULE.format("helper"),
        "some_library.py": MODULE.format("library"),
        "orders-1.dist-info/METADATA": "Metadata-Version: 2.1\nName: orders\nVersion: 1\n",
        "orders-1.dist-info/entry_points.txt": "[kvcore.plugins]\norders = orders\n",
        "orders-1.dist-info/top_level.txt": "orders\norders_helper\n",
    }
    (folder / "orders-1.dist-info").mkdir()
    for name, text in files.items():
        (folder / name).write_text(text)

    arguments = ["serve", "--profile=memory", "--port=0", "--set=log.level=debug", "--set=log.format=json"]
    environment = {"PYTHONPATH": str(folder), "KVCORE_PLUGINS__ORDERS__TOKEN": TOKEN}
    node = NodeProcess("node", arguments, folder=folder / "node", environment=environment)
    try:
        node.start()
        yield node.lines
    finally:
        node.kill()


@pytest.fixture(scope="module")
def events(lines: list[str]) -> dict[str, Any]:
    """Provide the lines by their messages. All but that of `print` must be JSON."""
    parsed = [json.loads(line) for line in lines if line != "printed\n"]
    return {event["message"]: event for event in parsed}


def test_a_print_appears_at_once(lines: list[str]) -> None:
    """The output is a file, as under systemd."""
    assert "printed\n" in lines


def test_the_debug_lines_of_a_plugin_appear_but_not_those_of_its_library(events: dict[str, Any]) -> None:
    """The name of the logger does not matter, and a line from the import counts too."""
    assert events.keys() & {"imported", "debugged", "helper", "library"} == {"imported", "debugged", "helper"}


def test_a_line_has_its_fields(events: dict[str, Any]) -> None:
    """A field cannot replace one of the node's own."""
    expected = {"level": "debug", "level_": 3, "count": 2, "tags": ["******"], "fields": "******"}
    assert expected.items() <= events["debugged"].items()
    assert {"part": "early", "name": "******", "logger": "orders"}.items() <= events["bound 1"].items()


def test_an_application_of_the_plugin_leaves_the_log_as_it_is(events: dict[str, Any]) -> None:
    """The plugin builds one at its import, and one in a hook."""
    assert events["mounted"]["logger"] == "litestar"


def test_the_urls_of_httpx_have_no_secret(events: dict[str, Any]) -> None:
    """The secret follows a word, and is encoded differently in the path and in the query."""
    assert 'HTTP Request: GET http://chat/bot******/send?key=****** "HTTP/1.1 200 OK"' in events


def test_no_line_has_the_secret(lines: list[str], events: dict[str, Any]) -> None:
    """By default, structlog would show the local variables in a traceback."""
    assert events["failed"]["exception"].endswith("ConnectionError: refused")
    assert events["a thread has crashed"]["exception"].endswith("'******'")
    assert TOKEN not in "".join(lines)
