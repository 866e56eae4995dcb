"""The relay's connection to PostgreSQL or SQLite.

Every statement is a transaction of its own, so a relay that is paused between statements holds no lock.
"""

import os
import re
import sqlite3
from abc import ABC, abstractmethod
from collections.abc import Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Literal, TypeAlias

from magnetar.client.errors import InvalidArgument, MagnetarError
from magnetar.runtime.extras import install_command

Dialect: TypeAlias = Literal["postgresql", "sqlite"]

SQLITE_LOCK_WAIT_S = 5.0
POSTGRES_DEFAULTS = {
    "connect_timeout": 10,
    "keepalives_idle": 10,
    "keepalives_interval": 5,
    "keepalives_count": 3,
    "tcp_user_timeout": 30_000,
    "fallback_application_name": "magnetar-outbox",
}
"""Without these settings, a relay would wait for hours for a server that has vanished."""

_SSL_MODES = {"true": "require", "false": "disable"}
_DRIVER_PARAMETERS = {
    "async_fallback",
    "command_timeout",
    "max_cacheable_statement_size",
    "max_cached_statement_lifetime",
    "prepared_statement_cache_size",
    "statement_cache_size",
    "timeout",
}


class DatabaseFailed(MagnetarError):
    """The outbox's database cannot be reached, or has refused a statement.

    Attributes:
        is_outage: Whether the failure may end by itself.
    """

    def __init__(self, message: str = "", is_outage: bool = False) -> None:
        super().__init__(message)
        self.is_outage = is_outage


class Database(ABC):
    """Connects on first use, and again after a failure. Use it in one thread at a time."""

    dialect: Dialect
    _errors: tuple[type[Exception], ...]

    def execute(self, statement: str, values: Sequence[object] = ()) -> list[Any]:
        """Runs a statement with `%s` placeholders, and returns its rows. Raises DatabaseFailed."""
        try:
            with closing(self._cursor()) as cursor:
                cursor.execute(statement.replace("%s", "?") if self.dialect == "sqlite" else statement, values)
                return list(cursor.fetchall()) if cursor.description else []
        except self._errors as error:
            with suppress(*self._errors):
                self.close()
            raise _failure(error) from error

    @abstractmethod
    def _cursor(self) -> Any: ...

    @abstractmethod
    def close(self) -> None: ...

    @abstractmethod
    def another(self) -> Database:
        """Returns a second connection to the same database, for the calling thread."""


class _Postgres(Database):
    dialect = "postgresql"

    def __init__(self, address: str) -> None:
        try:
            import psycopg
        except ImportError:
            raise InvalidArgument(f"an outbox in PostgreSQL needs psycopg: run {install_command('outbox')}") from None
        try:
            self._options: dict[str, Any] = {**POSTGRES_DEFAULTS, **psycopg.conninfo.conninfo_to_dict(address)}
        except psycopg.Error:  # Its message may quote the password.
            raise InvalidArgument(
                "the database's address is malformed or has an unknown parameter: use postgresql://USER@HOST/NAME, "
                "and libpq's parameters"
            ) from None
        self._address, self._connect, self._errors = address, psycopg.connect, (psycopg.Error,)
        self._connection: Any = None

    def _cursor(self) -> Any:
        if self._connection is None:
            # A prepared statement would keep the plan for an empty table when a backlog has built up.
            self._connection = self._connect(autocommit=True, prepare_threshold=None, **self._options)
        return self._connection.cursor(binary=True)

    def close(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()

    def another(self) -> Database:
        return _Postgres(self._address)


class _Sqlite(Database):
    dialect = "sqlite"
    _errors = (sqlite3.Error,)

    def __init__(self, path: Path, *, create: bool) -> None:
        self._path, self._create = path.absolute(), create
        self._connection: sqlite3.Connection | None = None

    def _cursor(self) -> Any:
        if self._connection is None:
            if not (self._path.parent if self._create else self._path).exists():
                raise DatabaseFailed(f"the SQLite database does not exist: check its path (path=`{self._path}`)")
            self._connection = sqlite3.connect(
                self._path, timeout=SQLITE_LOCK_WAIT_S, isolation_level=None, check_same_thread=False
            )
        return self._connection.cursor()

    def close(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()

    def another(self) -> Database:
        return _Sqlite(self._path, create=False)


class _Django(Database):
    """Uses the calling thread's connection, with the project's backend, credentials and role."""

    def __init__(self, connection: Any) -> None:
        from django.db import Error

        if connection.vendor not in ("postgresql", "sqlite"):
            raise InvalidArgument(f"an outbox needs PostgreSQL or SQLite (database=`{connection.vendor}`)")
        self.dialect, self._alias = connection.vendor, connection.alias
        self._errors = (Error, connection.Database.Error)

    @property
    def _connection(self) -> Any:
        from django.db import connections

        return connections[self._alias]

    def _cursor(self) -> Any:
        connection = self._connection
        connection.ensure_connection()
        if not connection.in_atomic_block and not connection.get_autocommit():
            connection.set_autocommit(True)
        return connection.connection.cursor()  # With DEBUG, Django's own cursor would keep thousands of statements.

    def close(self) -> None:
        if not self._connection.in_atomic_block:  # A test's transaction needs its connection.
            self._connection.close()

    def another(self) -> Database:
        return self


def database_of(database: Any, *, create: bool = False) -> Database:
    """Returns the database for a URL, a libpq connection string, the path of a SQLite file, or a Django connection.

    Raises InvalidArgument.
    """
    if is_django(database):
        return _Django(database)
    if isinstance(database, os.PathLike):
        return _Sqlite(Path(database), create=create)
    if isinstance(database, str):
        if url := re.fullmatch(r"postgres(?:ql)?(?:\+\w+)?(://.*)", database, re.DOTALL):
            return _Postgres(_for_libpq(f"postgresql{url[1]}"))
        if url := re.fullmatch(r"sqlite(?:\+\w+)?:///(?!:memory:)(.+)", database):
            return _Sqlite(Path(url[1]), create=create)
        if re.match(r"\s*\w+\s*=", database):
            return _Postgres(database)
    raise InvalidArgument("the database must be a URL such as postgresql://ann@db.example/shop or sqlite:///shop.db")


def _for_libpq(url: str) -> str:
    """Translates the parameters that only asyncpg or SQLAlchemy knows, and drops those that only tune that driver."""
    if not (parts := re.fullmatch(r"(\w+://(?:[^@/]*@)?[^?]*)\?(.+)", url, re.DOTALL)):
        return url
    kept = []
    for parameter in parts[2].split("&"):
        name, _, value = parameter.partition("=")
        if name == "ssl":
            kept.append(f"sslmode={_SSL_MODES.get(value.lower(), value)}")
        elif name not in _DRIVER_PARAMETERS:
            kept.append(parameter)
    return f"{parts[1]}?{'&'.join(kept)}" if kept else parts[1]


def libraries_of(connection: object) -> set[str]:
    """Returns the top-level packages that define the object's class and its base classes."""
    return {kind.__module__.partition(".")[0] for kind in type(connection).__mro__}


def is_django(connection: object) -> bool:
    return "django" in libraries_of(connection) and hasattr(connection, "vendor")


def _failure(error: Exception) -> DatabaseFailed:
    text = str(error).strip().partition("\n")[0]
    if text.startswith("no such table") or "42P01" in (getattr(error, "sqlstate", ""), getattr(error, "pgcode", "")):
        return DatabaseFailed(
            "the database has no outbox table: run `magnetar outbox create`, or `manage.py migrate` with Django"
        )
    is_outage = any(kind.__name__ in ("OperationalError", "InterfaceError") for kind in type(error).__mro__)
    return DatabaseFailed(f"the outbox's database has failed: {text}", is_outage)
