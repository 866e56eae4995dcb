"""The outbox in an application that uses SQLAlchemy. Importing this module needs that package."""

import sys
from importlib import import_module
from typing import Any

import sqlalchemy as sa
from sqlalchemy.exc import UnboundExecutionError
from sqlalchemy.orm import Session, scoped_session

from magnetar.client.errors import InvalidArgument
from magnetar.integrations.outbox._rows import TABLE, NewRow
from magnetar.integrations.outbox._trigger import CREATE_TRIGGER

_INSERT = sa.insert(sa.table(TABLE, *map(sa.column, NewRow._fields)))


def declared_table(metadata: sa.MetaData) -> sa.Table:
    """Declares what `table_sql` creates, so that Alembic finds no difference between the two."""
    if "alembic" in sys.modules:  # Alembic imports the models. Other programs need not pay for its import.
        import_module("magnetar.integrations.outbox._alembic")
    if TABLE in metadata.tables:
        return metadata.tables[TABLE]
    if not sa.event.contains(sa.Table, "column_reflect", _reflect_column):
        sa.event.listen(sa.Table, "column_reflect", _reflect_column)
    time, is_failed = sa.DateTime(timezone=True).with_variant(sa.Text(), "sqlite"), sa.text("error IS NOT NULL")
    return sa.Table(
        TABLE,
        metadata,
        sa.Column("id", sa.BigInteger().with_variant(sa.Integer(), "sqlite"), sa.Identity(), primary_key=True),
        sa.Column("idempotency_key", sa.Text(), nullable=False),
        sa.Column("topic", sa.Text(), nullable=False),
        sa.Column("message_key", sa.LargeBinary()),
        sa.Column("payload", sa.LargeBinary(), nullable=False),
        sa.Column("properties", sa.Text()),
        sa.Column("value_schema", sa.Text()),
        sa.Column("event_time_us", sa.BigInteger()),
        sa.Column("due_time_us", sa.BigInteger()),
        sa.Column("created_at", time, nullable=False, server_default=sa.text("CURRENT_TIMESTAMP")),
        sa.Column("attempts", sa.Integer(), nullable=False, server_default=sa.text("0")),
        sa.Column("error", sa.Text()),
        sa.Column("retry_at", time),
        sa.Index(f"{TABLE}_failed", "retry_at", postgresql_where=is_failed, sqlite_where=is_failed),
        schema=sa.BLANK_SCHEMA,  # The outbox's statements name no schema.
        listeners=[("after_create", _create_trigger)],
    )


def _create_trigger(_table: sa.Table, connection: sa.Connection, **_: object) -> None:
    if connection.dialect.name == "postgresql":
        connection.execute(sa.text(CREATE_TRIGGER))


def _reflect_column(inspector: sa.Inspector, table: sa.Table, column: dict[str, Any]) -> None:
    """Describes the generated columns of `table_sql` as they are declared. Alembic would otherwise alter them."""
    if (table.name, column["name"]) == (TABLE, "created_at") and column.get("default"):
        column.update(default="CURRENT_TIMESTAMP")
    if (inspector.dialect.name, table.name, column["name"]) == ("sqlite", TABLE, "id"):
        column.update(identity={}, nullable=False)


def insert(connection: Any, row: NewRow) -> None:
    """Inserts a row through a blocking session or connection."""
    session = connection() if isinstance(connection, scoped_session) else connection
    if not isinstance(session, Session):
        connection.execute(_INSERT, row._asdict())
        return
    # By this flag, SQLAlchemy's recipe for read replicas chooses the primary database. It also prevents a flush, which
    # would fail for an object that is still incomplete.
    was_flushing, session._flushing = session._flushing, True
    try:
        bind = _bind_of(session)
        session.execute(_INSERT, row._asdict(), bind_arguments={"bind": bind} if bind is not None else None)
    finally:
        session._flushing = was_flushing


async def insert_async(connection: Any, row: NewRow) -> None:
    """Like `insert`, for an asynchronous session, scoped session or connection."""
    await (connection if hasattr(connection, "run_sync") else connection()).run_sync(insert, row)


def _bind_of(session: Session) -> Any:
    """Returns the outbox's engine among a session's `binds`, or None if the session chooses it."""
    binds: dict[Any, Any] = getattr(session, "binds", None) or getattr(session, "_Session__binds", {})  # Before 2.1.
    for key, bind in binds.items():
        if isinstance(key, sa.Table) and key.name == TABLE:
            return bind
    if not binds:
        return None
    try:
        return session.get_bind(clause=_INSERT)
    except UnboundExecutionError:
        declaring = {bind for key, bind in binds.items() if hasattr(key, "metadata") and TABLE in key.metadata.tables}
    if len(candidates := declaring or set(binds.values())) > 1:
        raise InvalidArgument(
            "the session has several databases, and none is the outbox's: add the result of outbox_table() to `binds`, "
            'or pass session.connection({"mapper": YourModel})'
        )
    return candidates.pop()
