"""Databases on the shared servers."""

import asyncio
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import closing

import msgspec
import pytest

from deploy.servers import Database
from kvcore.system.secret import Secret
from kvcore_store_cockroach import CockroachSettings
from kvcore_store_cockroach.connection import connect
from kvcore_store_cockroach.schema import migrate
from kvcore_store_cockroach.store import PgwireStore, open_store
from tests.plugins.store_cockroach.external import URL, ExternalDatabase

SettingsFactory = Callable[[str], CockroachSettings]

if URL:

    @pytest.fixture(scope="session")
    def database() -> Iterator[ExternalDatabase]:
        """Yield the user's servers instead of private ones."""
        with closing(ExternalDatabase()) as external:
            yield external


@pytest.fixture(scope="session")
def make_settings(database: Database | ExternalDatabase) -> SettingsFactory:
    """Return a function that makes the settings for a database."""
    password = None if database.password is None else Secret(database.password)
    url = database.options_url if isinstance(database, ExternalDatabase) else None
    return lambda name: CockroachSettings(
        url=url, hosts=tuple(database.hosts), database=name, username=database.user, password=password
    )


@pytest.fixture
def empty_db(database: Database, make_settings: SettingsFactory) -> Iterator[CockroachSettings]:
    """Yield the settings of an empty database for one test."""
    name = database.create_database()
    yield make_settings(name)
    database.drop_database(name)


@pytest.fixture
async def test_db(empty_db: CockroachSettings) -> CockroachSettings:
    """Return the settings of a migrated database for one test."""
    await migrate(empty_db)
    return empty_db


@pytest.fixture
async def store(test_db: CockroachSettings) -> AsyncIterator[PgwireStore]:
    """Yield a store on the database of this test."""
    async with open_store(test_db) as store:
        yield store


@pytest.fixture(scope="session")
def shared_db(database: Database, make_settings: SettingsFactory) -> CockroachSettings:
    """Return the settings of a migrated database that tests share."""
    settings = make_settings(database.create_database())
    # An asynchronous session fixture would force its event loop on all later tests, also those in virtual time.
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        runner.run(migrate(settings))
    return settings


@pytest.fixture
def execute(empty_db: CockroachSettings) -> Callable[[str], Awaitable[None]]:
    """Return a function that runs a statement in the database of this test."""

    async def run(text: str) -> None:
        async with await connect(empty_db, empty_db.hosts[0]) as connection:
            await connection.execute(text.encode())

    return run


@pytest.fixture
async def unprivileged(test_db: CockroachSettings) -> AsyncIterator[CockroachSettings]:
    """Yield the settings of a PostgreSQL user who may only read and write the tables."""
    name, password = f"kvcore_test_{secrets.token_hex(4)}", secrets.token_hex()
    async with await connect(test_db, test_db.hosts[0]) as admin:
        await admin.execute(f"CREATE USER {name} PASSWORD '{password}'")
        await admin.execute(f"GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO {name}")
        yield msgspec.structs.replace(test_db, username=name, password=Secret(password))
        await admin.execute(f"DROP OWNED BY {name}; DROP USER {name}")
