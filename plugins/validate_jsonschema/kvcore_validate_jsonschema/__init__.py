"""Refuses values that do not match the JSON Schema of their prefix."""

from collections.abc import Callable
from typing import Annotated

import msgspec
from msgspec import Meta

from kvcore.plugin import SHOULD_AGREE, LazyImport, ProposedWrite, hookimpl

_build_check = LazyImport("kvcore_validate_jsonschema.check:build_check", extra="jsonschema")


class JsonSchemaSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The table `[plugins.validate_jsonschema]`. Without it, the plugin is off."""

    schemas: Annotated[
        dict[str, str],
        SHOULD_AGREE,
        Meta(description="File with the JSON Schema of each key prefix. The longest matching prefix counts."),
    ]


@hookimpl
def kvcore_settings() -> type[JsonSchemaSettings]:
    """Declare the settings."""
    return JsonSchemaSettings


@hookimpl
def kvcore_check_write(plugin_settings: JsonSchemaSettings) -> Callable[[ProposedWrite], None] | None:
    """Return the check, if there is a schema."""
    return _build_check(plugin_settings.schemas) if plugin_settings.schemas else None
