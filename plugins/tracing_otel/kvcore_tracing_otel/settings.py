"""Settings in `[tracing.otel]`."""

import re
from typing import Annotated, Final
from urllib.parse import unquote, urlsplit

import msgspec
from msgspec import Meta

from kvcore.plugin import Secret, SettingsError

_NAME: Final = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+")
_VALUE: Final = re.compile(r"[!-~](?:[ -~]*[!-~])?")


class OtelSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Collector and sampling settings."""

    endpoint: Annotated[
        str,
        Meta(description="URL of the collector's OTLP endpoint (HTTP with protobuf), ending in /v1/traces."),
    ] = "http://127.0.0.1:4318/v1/traces"
    headers: Annotated[
        Secret | None,
        Meta(
            description="Headers to send, such as a token. Uses the format of `OTEL_EXPORTER_OTLP_HEADERS`: comma-separated"
            " name=value pairs with percent-encoded values, such as `authorization=Bearer%20abc`."
        ),
    ] = None
    service_name: Annotated[str, Meta(min_length=1, description="The `service.name` of the spans.")] = "kvcore"
    sample_ratio: Annotated[
        float,
        Meta(
            ge=0,
            le=1,
            description="Fraction of requests to sample. A sampled request leaves the fast path. Requests with a"
            " `traceparent` follow the caller's decision.",
        ),
    ] = 0.01

    def __post_init__(self) -> None:
        """Refuse an invalid endpoint early, so that a password in it is never shown."""
        _check_endpoint(self.endpoint)


def _check_endpoint(endpoint: str) -> None:
    """Validate the endpoint URL.

    Raises:
        SettingsError: the URL is not HTTP(S), or contains credentials.
    """
    try:
        parts = urlsplit(endpoint)
        is_valid = parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:
        raise SettingsError("tracing.otel.endpoint: this is not a URL") from None

    if "@" in parts.netloc:
        raise SettingsError(
            "tracing.otel.endpoint: the URL contains a user name or password; set credentials in tracing.otel.headers"
        )
    if not is_valid:
        raise SettingsError(f"tracing.otel.endpoint: {endpoint!r} is not a URL such as http://127.0.0.1:4318/v1/traces")


def parse_headers(text: str) -> dict[str, str]:
    """Return the headers in the text of the setting `headers`.

    Raises:
        SettingsError: a header is malformed. The message omits its content.
    """
    headers: dict[str, str] = {}
    for number, pair in enumerate(text.split(","), 1):
        name, equals, value = pair.partition("=")
        name, value = unquote(name).strip(), unquote(value).strip()
        if not equals or not _NAME.fullmatch(name) or not _VALUE.fullmatch(value):
            raise SettingsError(
                f"tracing.otel.headers: header {number} is not name=value with a value of visible ASCII, percent-encoded"
            )
        headers[name] = value
    return headers
