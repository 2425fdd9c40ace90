"""Settings and states of a PostgreSQL server that break a guarantee, and that kvcore's session cannot override.

Each ping looks for them. `/health` and `kvctl doctor` report them.
"""

from collections.abc import Iterable
from typing import Final

from kvcore.plugin import Finding
from kvcore_store_cockroach.settings import PgwireSettings

_STORAGE: Final = ("fsync", "full_page_writes")
_DANGERS: Final = {
    **{
        name: Finding(
            level="warning",
            subject="database",
            summary=f"{name} is off, so a power failure can lose or corrupt stored writes",
            evidence=f"{name} = off",
            remedy=f"run `ALTER SYSTEM SET {name} = on` and `SELECT pg_reload_conf()`, "
            "or set store.{backend}.trust_storage if the storage does not need it",
        )
        for name in _STORAGE
    },
    "unlogged": Finding(
        level="error",
        subject="database",
        summary="a table is unlogged, so a crash or failover empties it",
        evidence="pg_class.relpersistence = 'u'",
        remedy="run `{set_logged}`",
    ),
    "row_security": Finding(
        level="error",
        subject="database",
        summary="a table has row security, which may hide rows, so its statements are refused",
        evidence="row_security_active() is true",
        remedy="run `{disable_row_security}`",
    ),
    "public_grants": Finding(
        level="error",
        subject="database",
        summary="the tables are open to a public role, which can use them without a token",
        evidence="PUBLIC, anon or authenticated has a privilege on a table or function of kvcore",
        remedy="run `kvctl store migrate` as the owner of the tables, or `{revoke_public_grants}`",
    ),
    "disabled_trigger": Finding(
        level="error",
        subject="change feed",
        summary="a trigger is disabled, so watchers and the cache miss writes",
        evidence="a trigger on kvcore_entries does not fire",
        remedy="run `ALTER TABLE {schema}.kvcore_entries ENABLE ALWAYS TRIGGER kvcore_log_inserts, "
        "ENABLE ALWAYS TRIGGER kvcore_log_updates, ENABLE ALWAYS TRIGGER kvcore_log_deletes; "
        "TRUNCATE {schema}.kvcore_changes`, so that watchers start again",
    ),
    "missing_trigger": Finding(
        level="error",
        subject="change feed",
        summary="a trigger is missing, so watchers and the cache miss writes",
        evidence="kvcore_entries lacks kvcore_log_inserts, kvcore_log_updates or kvcore_log_deletes",
        remedy="run `DROP FUNCTION IF EXISTS {schema}.kvcore_log_changes() CASCADE; "
        "DELETE FROM {schema}.kvcore_migrations WHERE name LIKE '%triggers'`, `kvctl store migrate` "
        "and `TRUNCATE {schema}.kvcore_changes`",
    ),
}


def describe_dangers(settings: PgwireSettings, names: Iterable[str]) -> list[Finding]:
    """Return a finding for "public_grants" and each name from dangers.sql. `doctor` fills in the remedies."""
    return [_DANGERS[name] for name in names if not (settings.trust_storage and name in _STORAGE)]
