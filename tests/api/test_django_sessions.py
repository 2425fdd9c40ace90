"""The session engine for Django. `test_django_suite.py` runs Django's own tests."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from secrets import token_hex
from typing import Any

import pytest
from django.contrib.sessions.backends.base import CreateError, UpdateError
from django.core.exceptions import ImproperlyConfigured
from django.http import HttpRequest, HttpResponse
from django.test import Client as Browser
from django.test import override_settings
from django.urls import path

from deploy.servers.nodes import running_node
from kvcore.client import Client
from kvcore.contrib.django import SessionStore
from kvcore.errors import ValueTooLargeError
from tests.api.calls import Endpoint
from tests.support.adapters import read_configuration, set_up_django


def documented_settings(url: str, **more: Any) -> override_settings:
    """Apply the settings of docs/use/adapters.md."""
    set_up_django()
    documented: dict[str, Any] = {}
    exec(read_configuration("django", url), documented)  # noqa: S102 - our own documentation
    return override_settings(**{name: value for name, value in documented.items() if name.isupper()}, **more)


@pytest.fixture
def session(node: Endpoint) -> Iterator[SessionStore]:
    """Provide a saved session of Ada."""
    with documented_settings(node.url):
        session = SessionStore()
        session["user"] = "ada"
        session.save()
        yield session


def test_a_save_does_not_undo_a_logout(session: SessionStore, monkeypatch: pytest.MonkeyPatch) -> None:
    """This also holds if the logout comes just before the write."""
    put = Client.put

    def put_late(client: Client, *arguments: Any, **options: Any) -> Any:
        SessionStore(session.session_key).flush()
        return put(client, *arguments, **options)

    monkeypatch.setattr(Client, "put", put_late)
    for one in (session, SessionStore(session.session_key)):
        with pytest.raises(UpdateError):
            one.save()
    assert not session.exists(session.session_key)


def test_concurrent_saves_succeed(session: SessionStore) -> None:
    """Only a session that is gone is an `UpdateError`, and only one that exists a `CreateError`."""
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda _: SessionStore(session.session_key).save(), range(32)))
    with pytest.raises(CreateError):
        SessionStore(session.session_key).save(must_create=True)
    assert SessionStore(session.session_key)["user"] == "ada"


def test_a_session_that_is_too_large_fails_at_once(session: SessionStore) -> None:
    """The saved session stays, and a smaller one can be saved afterwards."""
    new, upload = SessionStore(), token_hex(1_000_000)
    for one in (session, new):
        one["upload"] = upload
        for write in (one.save, one.cycle_key):
            with pytest.raises(ValueTooLargeError):
                write()
    assert SessionStore(session.session_key).load() == {"user": "ada"}
    for one in (session, new):
        one["upload"] = "small"
        one.save()
        assert SessionStore(one.session_key)["upload"] == "small"


def test_a_session_expires(session: SessionStore, node: Endpoint) -> None:
    """Its key has the expiry of the session, below the documented prefix."""
    session.set_expiry(600)
    session.save()
    with Client(node.url) as client:
        value = client.get(f"django-sessions/shop/{session.session_key}")
    assert value is not None
    assert value.expires_at is not None
    assert value.expires_at.timestamp() == pytest.approx(session.get_expiry_date().timestamp(), abs=60)
    session.set_expiry(timedelta(seconds=-1))
    session.save()
    assert not session.exists(session.session_key)


def test_another_cache_is_refused() -> None:
    """The error says what to set."""
    set_up_django()
    with pytest.raises(ImproperlyConfigured, match="SESSION_CACHE_ALIAS"):
        SessionStore()


@pytest.mark.slow
def test_a_restart_logs_nobody_out(tmp_path: Path) -> None:
    """A request during the restart fails, and leaves the cookie alone."""

    def visit(request: HttpRequest) -> HttpResponse:
        request.session["visits"] = request.session.get("visits", 0) + 1
        return HttpResponse(request.session["visits"])

    settings = {"store.sqlite.path": str(tmp_path / "kvcore.db")}
    middleware = ["django.contrib.sessions.middleware.SessionMiddleware"]
    with (
        running_node(settings) as node,
        documented_settings(node.url, ROOT_URLCONF=(path("visit", visit),), MIDDLEWARE=middleware, DEBUG=True),
    ):
        browser = Browser(raise_request_exception=False)
        assert browser.get("/visit").content == b"1"
        node.stop()
        assert browser.get("/visit").status_code == 500
        with running_node(settings | {"http.port": str(node.port)}):
            assert browser.get("/visit").content == b"2"
