"""Runs the tests of this folder on the servers that STORE_TEST_URL names."""

import os
import secrets
from functools import cache
from typing import Any
from urllib.parse import quote, urlencode

import psycopg

from deploy.servers import database_class
from kvcore.system.secret import Secret
from kvcore_store_cockroach import CockroachSettings
from kvcore_store_cockroach.target import Target

URL = os.environ.get("STORE_TEST_URL", "")


class ExternalDatabase:
    """The part of `deploy.servers.Database` that needs no control over the processes."""

    def __init__(self) -> None:
        self._target = Target.from_settings(CockroachSettings(url=Secret(URL)))
        self._created: set[str] = set()
        options: dict[str, Any] = dict(self._target.parameters)
        self.hosts, self.user, self.password = self._target.hosts, options.pop("user"), options.pop("password")
        # Tests change the hosts, the login and the database, so those must not be in the URL.
        rest = {name: value for name, value in options.items() if value and name not in ("dbname", "port")}
        self.options_url = Secret(f"postgres://?{urlencode(rest, quote_via=quote)}")
        self.kind = "cockroachdb" if "CockroachDB" in self.execute("SELECT version()") else "postgresql"

    def execute(self, statement: str) -> str:
        """Run a statement, and return the first column of its rows."""
        with psycopg.connect(autocommit=True, **self._target.parameters_for(self.hosts[0])) as connection:
            cursor = connection.execute(statement.encode())
            return "\n".join(str(row[0]) for row in cursor) if cursor.description else ""

    def create_database(self) -> str:
        """Create an empty database and return its name."""
        name = f"kvcore_test_{secrets.token_hex(4)}"
        self.execute(f"CREATE DATABASE {name}")
        self._created.add(name)
        return name

    def drop_database(self, name: str) -> None:
        """Drop a database of `create_database`."""
        self._created.remove(name)
        self.execute(f"DROP DATABASE {name}")

    def close(self) -> None:
        """Drop the remaining databases of `create_database`."""
        for name in list(self._created):
            self.drop_database(name)


@cache
def database_kind() -> str:
    """Return "cockroachdb" or "postgresql"."""
    return ExternalDatabase().kind if URL else database_class().kind
