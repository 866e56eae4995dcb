"""Makes transactions on SQLite wait for the relay and the workers, once one of them has failed for not waiting.

By default, a transaction takes the write lock at its first write. If it has already read and another connection is
writing, SQLite does not wait, and the transaction fails with "database is locked". The relay and the workers are such
connections. After the first such failure, the transactions of that process take the lock when they begin.

They must not do so from the start. Transactions that only read, or that call a slow service before they write, would
then block each other in a project that has never had a conflict. For the same reason, requests with ATOMIC_REQUESTS are
left alone, as is a project that sets `transaction_mode` itself.
"""

import logging
import re
import sqlite3
from collections.abc import Callable, Mapping
from typing import Any

from django.conf import settings
from django.core import checks
from django.db import DEFAULT_DB_ALIAS, OperationalError, connections

WORKER_OPTIONS = {"timeout": 60}
"""SQLite has no queue for its lock, so one of many busy threads can wait longer than the default of 5 s."""

outbox_aliases = {DEFAULT_DB_ALIAS}
"""The default database, which workers use too, and the databases of all outboxes that were declared."""

log = logging.getLogger("magnetar.django")

_worker_aliases: set[str] = set()
_conflicted_aliases: set[str] = set()


class _EarlyLocking:
    """Wraps the execution of one connection's statements."""

    def __init__(self, alias: str) -> None:
        self._alias = alias
        self._is_deferred = False

    def __call__(self, execute: Callable[..., Any], sql: str, params: Any, many: bool, context: Any) -> Any:
        if sql == "BEGIN":
            self._is_deferred = self._alias not in _conflicted_aliases
            return execute(sql if self._is_deferred else "BEGIN IMMEDIATE", params, many, context)
        try:
            return execute(sql, params, many, context)
        except OperationalError as error:
            is_busy = getattr(error.__cause__, "sqlite_errorcode", 0) & 0xFF == sqlite3.SQLITE_BUSY
            if is_busy and self._is_deferred and context["connection"].in_atomic_block:
                error.magnetar_is_conflict = True
                self._note_conflict()
            raise

    def _note_conflict(self) -> None:
        if self._alias not in _conflicted_aliases:
            _conflicted_aliases.add(self._alias)
            log.warning(
                "a transaction found the database locked, so later ones take the lock when they begin: set "
                '"transaction_mode": "IMMEDIATE" in its OPTIONS (alias=`%s`)',
                self._alias,
            )


def watch_conflicts(connection: Any, **_: object) -> None:
    """Receives the signal `connection_created`."""
    own, alias = connection.settings_dict, connection.alias
    if not _is_writable_sqlite(connection) or "transaction_mode" in own["OPTIONS"]:
        return
    is_wanted = alias in _worker_aliases or (alias in _shared_aliases() and not own["ATOMIC_REQUESTS"])
    if is_wanted and not any(isinstance(one, _EarlyLocking) for one in connection.execute_wrappers):
        connection.execute_wrappers.insert(0, _EarlyLocking(alias))  # Django removes the last one after a `with` block.


def is_conflict(error: BaseException) -> bool:
    """Returns whether a transaction has failed for a conflict that later transactions of this process cannot have."""
    return any(hasattr(one, "magnetar_is_conflict") for one in (error, error.__cause__, error.__context__))


def configure_for_workers() -> None:
    """Applies to the connections that this process opens from now on."""
    for connection in connections.all():
        if _is_writable_sqlite(connection):
            _worker_aliases.add(connection.alias)
            connection.settings_dict["OPTIONS"] = WORKER_OPTIONS | connection.settings_dict["OPTIONS"]


def check_transaction_modes(**_: object) -> list[Any]:
    """Warns about each database whose transactions can fail beside a relay or worker."""
    return [
        checks.Warning(
            f'transactions on the SQLite database {alias!r} can fail with "database is locked" while a relay or worker '
            "is running",
            hint=f'Set "transaction_mode": "IMMEDIATE" in DATABASES[{alias!r}]["OPTIONS"].',
            id="magnetar.W001",
        )
        for alias in connections
        if alias in _shared_aliases() and _locks_late(connections[alias])
    ]


def _shared_aliases() -> set[str]:
    backends: Mapping[str, Any] = getattr(settings, "TASKS", {})
    return outbox_aliases | {alias for one in backends.values() if (alias := (one.get("OPTIONS") or {}).get("OUTBOX"))}


def _is_writable_sqlite(connection: Any) -> bool:
    name = str(connection.settings_dict["NAME"])
    return connection.vendor == "sqlite" and not re.search(r"[?&](mode=ro|immutable=)", name)


def _locks_late(connection: Any) -> bool:
    mode = str(connection.settings_dict["OPTIONS"].get("transaction_mode")).upper()
    return (
        _is_writable_sqlite(connection) and not connection.is_in_memory_db() and mode not in ("IMMEDIATE", "EXCLUSIVE")
    )
