"""Keeps the state of OpenTofu and Terraform, with locks. See docs/use/opentofu.md."""

from collections.abc import Sequence
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from kvcore.plugin import hookimpl
lazy from kvcore_opentofu.routes import build_router


class OpenTofuSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The table `[plugins.opentofu]`. Without it, the plugin is off."""

    prefix: Annotated[
        str, Meta(description="Prefix of the keys that have the states and their locks, such as `tofu/`.")
    ]


@hookimpl
def kvcore_settings() -> type[OpenTofuSettings]:
    """Declare the settings."""
    return OpenTofuSettings


@hookimpl
def kvcore_routes(settings: Any, plugin_settings: OpenTofuSettings) -> Sequence[Any]:
    """Add the routes below `/tofu/`."""
    return [build_router(plugin_settings.prefix, settings.limits.max_value_bytes)]
