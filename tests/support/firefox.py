"""Firefox as a distribution ships it, driven by WebDriver BiDi (https://w3c.github.io/webdriver-bidi/).

Playwright needs its own build of Firefox, or commands that the extended support release lacks.
"""

import itertools
import json
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from websockets.sync.client import ClientConnection, connect

from deploy.servers.ports import HOST, free_port
from deploy.servers.process import wait_until
from tests.support.fixtures import skip_or_fail

_TIMEOUT_S: Final = 60
_EXECUTABLES: Final = ("firefox-esr", "firefox")
# Neither a page nor the browser reaches another host.
_PREFERENCES: Final = 'user_pref("network.dns.disabled", true);\n'
_FIND: Final = """(selector, text) => {
    const roots = [document, document.querySelector("#text")?.shadowRoot].filter(Boolean);
    const found = roots.flatMap((root) => [...root.querySelectorAll(selector)]);
    return found.find((each) => each.checkVisibility() && !each.disabled && each.textContent.includes(text)) ?? null;
}"""


class BidiError(Exception):
    """Firefox has refused a command."""


class Tab:
    """A tab that gets real clicks and keys. `errors` has the uncaught exceptions and logged errors of its pages."""

    def __init__(self, connection: ClientConnection) -> None:
        self.errors: list[str] = []
        self._connection = connection
        self._ids = itertools.count()
        self._send("session.new", capabilities={})
        self._send("session.subscribe", events=["log.entryAdded"])
        self._context = self._send("browsingContext.create", type="tab")["context"]

    def open(self, url: str) -> None:
        """Load a page."""
        self._send("browsingContext.navigate", context=self._context, url=url, wait="complete")

    def reload(self) -> None:
        """Load the page again."""
        self._send("browsingContext.reload", context=self._context, wait="complete")

    def find(self, selector: str, text: str = "") -> dict[str, str]:
        """Wait for a visible element that contains a text, and return a reference to it."""
        found: dict[str, Any] = {}

        def is_found() -> bool:
            try:
                found.update(
                    self._call(_FIND, {"type": "string", "value": selector}, {"type": "string", "value": text})
                )
            except BidiError:  # the page is being replaced
                return False
            return "sharedId" in found

        wait_until(is_found, timeout_s=_TIMEOUT_S, what=f"the page shows {selector} with {text!r}")
        return {"sharedId": found["sharedId"]}

    def click(self, selector: str, text: str = "") -> None:
        """Click what `find` returns."""
        element = self.find(selector, text)
        self._call("(element) => element.scrollIntoView({block: 'center'})", element)
        move = {"type": "pointerMove", "x": 0, "y": 0, "origin": {"type": "element", "element": element}}
        self._perform("pointer", [move, {"type": "pointerDown", "button": 0}, {"type": "pointerUp", "button": 0}])

    def fill(self, selector: str, text: str) -> None:
        """Select all text in a field, and type over it."""
        self.click(selector)
        control = "\ue009"
        select_all = [("keyDown", control), ("keyDown", "a"), ("keyUp", "a"), ("keyUp", control)]
        typing = [(kind, character) for character in text for kind in ("keyDown", "keyUp")]
        self._perform("key", [{"type": kind, "value": value} for kind, value in select_all + typing])

    def _perform(self, device: str, actions: list[Any]) -> None:
        source = {"type": device, "id": device, "actions": actions}
        self._send("input.performActions", context=self._context, actions=[source])

    def _call(self, function: str, *arguments: object) -> Any:
        options = {"target": {"context": self._context}, "awaitPromise": False}
        response = self._send("script.callFunction", functionDeclaration=function, arguments=arguments, **options)
        if response["type"] != "success":
            raise BidiError(response["exceptionDetails"]["text"])
        return response["result"]

    def _send(self, method: str, **parameters: object) -> Any:
        command_id = next(self._ids)
        self._connection.send(json.dumps({"id": command_id, "method": method, "params": parameters}))

        while (message := json.loads(self._connection.recv(_TIMEOUT_S))).get("id") != command_id:
            if message["params"]["level"] == "error":
                self.errors.append(message["params"]["text"])

        if message["type"] == "error":
            raise BidiError(f"{method}: {message['message']}")
        return message["result"]


@contextmanager
def running_firefox(profile: Path) -> Iterator[Tab]:
    """Run Firefox with its profile in an empty folder. If it is missing, skip the test, or fail it if `CI` is set."""
    executable = next(filter(None, map(shutil.which, _EXECUTABLES)), None)
    if executable is None:
        skip_or_fail("Firefox is not installed (Debian: sudo apt install firefox-esr)")

    (profile / "user.js").write_text(_PREFERENCES)
    port, log = free_port(), profile / "firefox.log"
    command = [executable, "--headless", "--no-remote", "--profile", str(profile), f"--remote-debugging-port={port}"]
    with log.open("wb") as output, subprocess.Popen(command, stdout=output, stderr=output) as process:
        try:
            wait_until(lambda: b"BiDi listening" in log.read_bytes(), timeout_s=_TIMEOUT_S, what="Firefox listens")
            with connect(f"ws://{HOST}:{port}/session", proxy=None, max_size=None) as connection:
                yield Tab(connection)
        finally:
            process.terminate()
