"""Compiles the schemas, and checks values against them."""

import json
from collections.abc import Callable, Mapping
from pathlib import Path

import jsonschema_rs

from kvcore.plugin import JSON, ProposedWrite, RefusedByPluginError, SettingsError


def build_check(files: Mapping[str, str]) -> Callable[[ProposedWrite], None]:
    """Return the function that checks a write. `files` has the path of a schema for each key prefix.

    Raises:
        SettingsError: a file cannot be read, or is not a valid schema.
    """
    # The longest prefix comes first, so a key gets the most specific schema.
    validators = {prefix: _load_schema(files[prefix]) for prefix in sorted(files, key=len, reverse=True)}

    def check(write: ProposedWrite) -> None:
        prefix = next((prefix for prefix in validators if write.key.startswith(prefix)), None)
        if prefix is None or write.value is None:
            return

        reason = _find_mismatch(validators[prefix], write.value) if write.media_type == JSON else f"it must be {JSON}"
        if reason:
            raise RefusedByPluginError(f"the value does not match the schema of {prefix!r}: {reason}")

    return check


def _load_schema(file: str) -> jsonschema_rs.Validator:
    try:
        # `offline` never fetches a `$ref`. `mask` replaces the value in error messages, because it can be secret.
        return jsonschema_rs.validator_for(json.loads(Path(file).read_bytes()), offline=True, mask="the value")
    except (OSError, ValueError) as error:
        reason = str(error).partition("\n")[0]
        raise SettingsError(f"plugins.validate_jsonschema.schemas: cannot use {file}: {reason}") from None


def _find_mismatch(validator: jsonschema_rs.Validator, value: bytes) -> str:
    """Return why a value does not match a schema, or an empty string if it does."""
    try:
        validator.validate(json.loads(value))
    except jsonschema_rs.ValidationError as error:
        path = "".join(f"/{part}" for part in error.instance_path)
        return f"at {path[:100]}, {error.message}" if path else error.message
    except ValueError, RecursionError:
        return "it is not valid JSON"
    return ""
