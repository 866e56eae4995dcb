"""Makes transactions on SQLite wait for the relay and the workers, instead of failing.

By default, a transaction takes the write lock at its first write. If it has already read and another connection is
writing, SQLite does not wait, and the transaction fails with "database is locked". The relay and the workers are such
connections. Transactions therefore take the lock when they begin, unless the project sets `transaction_mode` itself.

With ATOMIC_REQUESTS, that would make all requests run one after the other, so such a project gets a warning instead.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from django.conf import settings
from django.core import checks
from django.db import DEFAULT_DB_ALIAS, connections

WORKER_OPTIONS = {"transaction_mode": "IMMEDIATE", "timeout": 60}
"""SQLite has no queue for its lock, so one of many busy threads can wait longer than the default of 5 s."""

outbox_aliases = {DEFAULT_DB_ALIAS}
"""The default database, which workers use too, and the databases of all outboxes that were declared."""


def lock_at_begin(connection: Any, **_: object) -> None:
    """Receives the signal `connection_created`."""
    if _gets_default(connection) and connection.alias in _shared_aliases():
        connection.transaction_mode = "IMMEDIATE"


def configure_for_workers() -> None:
    """Applies to the connections that this process opens from now on."""
    for connection in connections.all():
        if _is_writable_sqlite(connection):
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


def _gets_default(connection: Any) -> bool:
    own = connection.settings_dict
    return _is_writable_sqlite(connection) and "transaction_mode" not in own["OPTIONS"] and not own["ATOMIC_REQUESTS"]


def _locks_late(connection: Any) -> bool:
    if not _is_writable_sqlite(connection) or _gets_default(connection):
        return False
    return str(connection.settings_dict["OPTIONS"].get("transaction_mode")).upper() not in ("IMMEDIATE", "EXCLUSIVE")
