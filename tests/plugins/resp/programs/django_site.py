"""A Django site and its visitors. The argument is the source of its settings. It runs until its input ends.

It prints the number of requests for each line of input, and at the end what the visitors have seen, as JSON.
"""

import json
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import django
from django.conf import settings
from django.http import HttpRequest, HttpResponse
from django.test import Client
from django.urls import path

VISITORS = 8


def log_in(request: HttpRequest) -> HttpResponse:
    """Begin a session."""
    request.session["user"] = "ada"
    return HttpResponse()


def visit(request: HttpRequest) -> HttpResponse:
    """Read the session, and change it."""
    if "user" not in request.session:
        return HttpResponse(status=401)
    request.session["visits"] = request.session.get("visits", 0) + 1
    return HttpResponse()


urlpatterns = [path("login", log_in), path("", visit)]
requests: list[tuple[int, float]] = []
stopped = threading.Event()


def browse(_number: int) -> None:
    """Log in, and send requests until `stopped` is set."""
    browser = Client(raise_request_exception=False)
    browser.get("/login")
    while not stopped.wait(0.02):
        started_at = time.monotonic()
        status = browser.get("/").status_code
        requests.append((status, time.monotonic() - started_at))


def main() -> None:
    """Run the visitors."""
    variables: dict[str, Any] = {}
    exec(sys.argv[1], variables)  # noqa: S102 - the example of the guide
    settings.configure(
        SESSION_ENGINE=variables["SESSION_ENGINE"],
        CACHES=variables["CACHES"],
        MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
        ROOT_URLCONF=__name__,
        ALLOWED_HOSTS=["testserver"],
        SECRET_KEY="test",  # noqa: S106 - it protects nothing
    )
    django.setup()

    with ThreadPoolExecutor(VISITORS) as pool:
        visitors = pool.map(browse, range(VISITORS))
        for _ in sys.stdin:
            print(len(requests), flush=True)
        stopped.set()
        list(visitors)

    statuses, durations_s = zip(*requests, strict=True)
    print(json.dumps({"statuses": Counter(statuses), "longest_s": max(durations_s)}))


if __name__ == "__main__":
    main()
