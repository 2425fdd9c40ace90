"""Chooses backends by URL, and the defaults that follow from the choice."""

from collections.abc import Mapping, Sequence

from kvcore.backends.capabilities import Capability
from kvcore.backends.factory import Kind
from kvcore.config._layers import SourcedValue
from kvcore.config._schema import SettingPath
from kvcore.config.settings import AUTH_TOKENS, NO_CACHE, NO_QUEUE
from kvcore.errors import SettingsError
from kvcore.registry import KINDS, PluginRegistry


def merge_layers(
    plugins: PluginRegistry, layers: Sequence[Mapping[SettingPath, SourcedValue]]
) -> dict[SettingPath, SourcedValue]:
    """Return the value of each setting that is set in any layer. The first layer is the profile, and later ones win.

    A string in place of the table `cache`, `queue` or `store` is a URL or the name of a backend.

    Raises:
        SettingsError: such a string is neither, or a setting would be ignored.
        PluginError: no installed backend has the scheme of the URL.
    """
    values: dict[SettingPath, SourcedValue] = {}
    for layer in layers:
        # Move a repeated path to the end, because a value for a whole table replaces the members before it.
        values = {path: value for path, value in values.items() if path not in layer} | dict(layer)
        for kind in KINDS:
            # Paths are tuples. So ("store",) is the shorthand `store = "URL"`, which stands for ("store", "backend")
            # and the URL of that backend.
            if (kind,) in values and isinstance(values[kind,].raw, str):
                values |= _expand_shorthand(plugins, kind, values.pop((kind,)))

    queue = values["queue", "backend"]
    has_queue_shorthand = any(("queue",) in layer and layer["queue",].raw for layer in layers)
    if has_queue_shorthand and queue.raw != NO_QUEUE:
        # Otherwise `kvctl serve --queue URL` would accept writes that nothing stores.
        values.setdefault(("worker", "in_node"), SourcedValue(raw=True, source=f"default with {queue.source}"))

    profile = layers[0]
    # Compare with `is`: if a later layer has set the cache, even to the same name, the value is another object.
    has_default_cache = values["cache", "backend"] is profile["cache", "backend"]
    if has_default_cache and values["cache", "backend"].raw == "memory":
        store = plugins.factories["store"].get(str(values["store", "backend"].raw).strip())
        if store is not None and Capability.SHARED in store.capabilities:
            # A private cache would miss the writes of other nodes.
            values["cache", "backend"] = SourcedValue(NO_CACHE, "default with a shared store")

    for kind in KINDS:
        name = values[kind, "backend"].raw
        if _has_table(values, kind, name):
            plugins.choose(kind, name)  # says how to install a missing plugin, whose settings would only be "unknown"
        _check_ignored_settings(plugins, kind, str(name).strip(), values)

    _check_auth_and_tracing(plugins, values)
    return values


def _check_auth_and_tracing(plugins: PluginRegistry, values: Mapping[SettingPath, SourcedValue]) -> None:
    """Say why a chosen plugin is missing, before its settings are refused as unknown."""
    mode = values.get(("auth", "mode"))
    if mode and _has_table(values, "auth", mode.raw) and mode.raw != AUTH_TOKENS:
        plugins.choose("auth", mode.raw)

    exporter = values.get(("tracing", "exporter"))
    if exporter and _has_table(values, "tracing", exporter.raw):
        plugins.choose("tracing", exporter.raw)


def _has_table(values: Mapping[SettingPath, SourcedValue], section: str, name: object) -> bool:
    return any(path[:2] == (section, name) for path in values)


def _check_ignored_settings(
    plugins: PluginRegistry, kind: Kind, name: str, values: Mapping[SettingPath, SourcedValue]
) -> None:
    """Refuse a setting that is set only for another backend of the same plugin, such as cockroach for postgres."""
    # `name` is the chosen backend. Its siblings are the backends with URLs whose settings are in the same module.
    modules = {
        other: factory.settings.__module__ for other, factory in plugins.factories[kind].items() if factory.schemes
    }
    siblings = {(kind, other) for other, module in modules.items() if module == modules.get(name)}

    for path, value in values.items():
        # Only the settings of a backend matter, such as ("store", "cockroach", "schema").
        if len(path) != 3:
            continue
        section, backend, setting = path

        is_replaced_by_url = setting.removesuffix("_file") in ("url", "hosts", "password")
        if is_replaced_by_url:
            continue

        if (section, backend) in siblings and (kind, name, setting) not in values:
            raise SettingsError(
                f"{'.'.join(path)} (from {value.source}) has no effect with the {kind} {name}:"
                f" set {kind}.{name}.{setting}, or use a {plugins.factories[kind][backend].schemes[0]}:// URL"
            )


def _expand_shorthand(plugins: PluginRegistry, kind: Kind, value: SourcedValue) -> dict[SettingPath, SourcedValue]:
    """Return the settings that a URL or the name of a backend stands for, as in `--store memory`."""
    text = value.raw.strip()
    # The cache and the queue can also be turned off, but the store cannot.
    names = sorted(plugins.factories[kind]) + {"cache": [NO_CACHE], "queue": [NO_QUEUE], "store": []}[kind]
    if text in names:
        return {(kind, "backend"): SourcedValue(text, value.source)}

    scheme, separator, rest = text.partition("://")
    if not separator:
        raise SettingsError(f"{kind}: expected a URL, or one of {', '.join(names)} (from {value.source})")

    name = plugins.by_scheme(kind, scheme.lower()).name
    url = f"{scheme.lower()}://{rest}"
    return {(kind, "backend"): SourcedValue(name, value.source), (kind, name, "url"): SourcedValue(url, value.source)}
