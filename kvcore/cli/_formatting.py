"""Values and their metadata as text."""

lazy import msgspec

from kvcore.cli._output import format_table, format_text
from kvcore.wire.decoding import json_decoder
lazy from kvcore.client import ListedKey, Value


def format_metadata(entry: ListedKey) -> str:
    rows = [
        ("version", entry.version),
        ("size", f"{entry.size_bytes:,} bytes"),
        ("media type", entry.media_type),
        ("expires at", entry.expires_at.isoformat() if entry.expires_at else "never"),
    ]
    return format_table(rows)


def format_value(value: Value) -> str:
    """Return a JSON string as its text, and other JSON unchanged."""
    try:
        return json_decoder(str).decode(value.data)
    except msgspec.DecodeError, UnicodeDecodeError:
        return value.data.decode(errors="backslashreplace")


def format_value_line(value: Value) -> str:
    """Return a value on one line. Text is quoted if necessary, and binary data is only described."""
    try:
        if value.is_json and not value.data.lstrip().startswith(b'"'):
            return msgspec.json.format(value.data, indent=-1).decode()
        return format_text(format_value(value) if value.is_json else value.data.decode())
    except msgspec.DecodeError, UnicodeDecodeError:
        return f"({len(value.data):,} bytes of {value.media_type})"
