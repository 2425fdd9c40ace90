"""Databases on the shared servers."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator

import pytest

from deploy.servers import Database
from kvcore.secret import Secret
from kvcore_store_cockroach import CockroachSettings
from kvcore_store_cockroach.connection import connect
from kvcore_store_cockroach.schema import migrate
from kvcore_store_cockroach.store import CockroachStore, open_cockroach

SettingsOf = Callable[[str], CockroachSettings]


@pytest.fixture(scope="session")
def settings_of(database: Database) -> SettingsOf:
    """Return a function that makes the settings for a database."""
    password = None if database.password is None else Secret(database.password)
    return lambda name: CockroachSettings(
        hosts=tuple(database.hosts), database=name, username=database.user, password=password
    )


@pytest.fixture
def empty(database: Database, settings_of: SettingsOf) -> Iterator[CockroachSettings]:
    """Yield the settings of an empty database for one test."""
    name = database.create_database()
    yield settings_of(name)
    database.drop_database(name)


@pytest.fixture
async def own(empty: CockroachSettings) -> CockroachSettings:
    """Return the settings of a migrated database for one test."""
    await migrate(empty)
    return empty


@pytest.fixture
async def store(own: CockroachSettings) -> AsyncIterator[CockroachStore]:
    """Yield a store on the database of this test."""
    async with open_cockroach(own) as store:
        yield store


@pytest.fixture(scope="session")
async def migrated(database: Database, settings_of: SettingsOf) -> CockroachSettings:
    """Return the settings of a migrated database that tests share."""
    settings = settings_of(database.create_database())
    await migrate(settings)
    return settings


@pytest.fixture
def execute(empty: CockroachSettings) -> Callable[[str], Awaitable[None]]:
    """Return a function that runs a statement in the database of this test."""

    async def run(text: str) -> None:
        async with await connect(empty, empty.hosts[0]) as connection:
            await connection.execute(text.encode())

    return run
