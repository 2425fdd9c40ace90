"""The common interface of CockroachDB and PostgreSQL."""

from abc import abstractmethod
from itertools import count
from pathlib import Path
from typing import ClassVar

from deploy.servers.group import ServerGroup
from deploy.servers.process import ServerProcess


class Database(ServerGroup):
    """A database that speaks PostgreSQL's protocol.

    Attributes:
        kind: "cockroachdb" or "postgresql".
        nodes: The server processes.
        user: The superuser.
        password: The user's password, None if there is none.
        database: The default database, initially empty.
    """

    user: str
    password: str | None
    database: ClassVar[str] = "kvcore"
    nodes: tuple[ServerProcess, ...]

    def __init__(self, folder: Path | None = None) -> None:
        super().__init__(folder)
        self._numbers = count(1)

    @property
    def backend(self) -> str:
        """The value of `store.backend` for this database."""
        return "cockroach" if self.kind == "cockroachdb" else "postgres"

    @property
    def hosts(self) -> list[str]:
        """The node addresses, such as ["127.0.0.1:5432"]."""
        return [node.address for node in self.nodes]

    def url(self, database: str | None = None) -> str:
        """Return the URL of a database, with the password."""
        login = self.user if self.password is None else f"{self.user}:{self.password}"
        return f"{self.kind}://{login}@{','.join(self.hosts)}/{database or self.database}"

    def create_database(self) -> str:
        """Create an empty database and return its unique name.

        Raises:
            ServerError: no node responds.
        """
        name = f"{self.database}_{next(self._numbers)}"
        self.execute(f"CREATE DATABASE {name}")
        return name

    def drop_database(self, name: str) -> None:
        """Drop a database created by `create_database`. It must not be in use.

        Dropping unused databases speeds up shutdown and recovery, which visit the files of every database.

        Raises:
            ServerError: no node responds, or the database is still in use.
        """
        self.execute(f"DROP DATABASE {name}")

    @abstractmethod
    def execute(self, statement: str) -> str:
        """Run one SQL statement on a running node, outside a transaction, and return the rows that it prints.

        Raises:
            ServerError: no node responds, or the statement has failed.
        """
