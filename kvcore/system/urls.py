"""Reads the parameters of a server's URL strictly, because drivers ignore what they cannot use."""

import re
from collections.abc import Collection, Mapping
from urllib.parse import parse_qsl

from kvcore.errors import SettingsError


def parse_url_query(
    setting: str, query: str, supported: Mapping[str, Collection[str] | None], remedies: Mapping[str, str]
) -> dict[str, str]:
    """Return the decoded parameters in the query of a URL.

    Args:
        setting: The setting that has the URL, such as "cache.redis.url".
        query: The text after the question mark.
        supported: The allowed values of each parameter in lower case, or None to allow any value. A value from such a
            list may be written in any case, and is returned in lower case.
        remedies: What to do instead of using a parameter that other clients support, such as "set a.b instead".

    Raises:
        SettingsError: A parameter is not supported, is repeated, or has a wrong value. The message repeats no value.
    """
    parameters: dict[str, str] = {}
    for position, (name, value) in enumerate(parse_qsl(query, keep_blank_values=True), start=1):
        if name not in supported:
            # In "password=sword&fish", the unknown name is the rest of a password with an unescaped character.
            may_be_secret = any("password" in earlier for earlier in parameters) or not re.fullmatch("[A-Za-z_]+", name)
            label = f"its parameter number {position}" if may_be_secret else f"the parameter {name}"
            remedy = remedies.get(name, "replace it with a parameter from the plugin's README, or remove it")
            if may_be_secret:
                remedy += ". If it is a part of the password, write the & before it as %26"
            raise SettingsError(f"{setting} cannot have {label}: {remedy}")

        if name in parameters:
            raise SettingsError(f"{setting} has the parameter {name} twice: keep only one")
        if not value:
            raise SettingsError(f"{setting} has no value for the parameter {name}: give a value, or remove it")

        choices = supported[name]
        if choices is not None and value.lower() not in choices:
            raise SettingsError(f"{setting} has an unsupported value for {name}: use {' or '.join(choices)}")

        parameters[name] = value if choices is None else value.lower()
    return parameters
