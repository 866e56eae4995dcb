"""The outbox in an application that uses SQLAlchemy. Importing this module needs that package."""

from __future__ import annotations

from typing import Any
from weakref import WeakKeyDictionary

import sqlalchemy as sa
from sqlalchemy.exc import UnboundExecutionError
from sqlalchemy.orm import InstanceState, Mapper, Session, SessionTransaction, scoped_session

from magnetar.client.errors import InvalidArgument
from magnetar.integrations.outbox._rows import TABLE, NewRow

UNFLUSHED_MAX = 1_000
"""A session with more changed objects is flushed. A loop would otherwise examine all of them for each message."""

_locked: WeakKeyDictionary[SessionTransaction, set[object]] = WeakKeyDictionary()
"""The identities of the objects whose rows each transaction has locked."""

_INSERT = sa.text(
    f"INSERT INTO {TABLE} ({', '.join(NewRow._fields)}) VALUES ({', '.join(f':{one}' for one in NewRow._fields)})"
)


def declared_table(metadata: sa.MetaData) -> sa.Table:
    """Declares the columns and the index of `table_sql`, so that Alembic finds no difference between the two."""
    if TABLE in metadata.tables:
        return metadata.tables[TABLE]
    if not sa.event.contains(sa.Table, "column_reflect", _reflect_id):
        sa.event.listen(sa.Table, "column_reflect", _reflect_id)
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
    )


def _reflect_id(inspector: sa.Inspector, table: sa.Table, column: dict[str, Any]) -> None:
    """Describes SQLite's generated id as an identity. Older versions of Alembic would otherwise try to alter it."""
    if (inspector.dialect.name, table.name, column["name"]) == ("sqlite", TABLE, "id"):
        column.update(identity={}, nullable=False)


def insert(connection: Any, row: NewRow, lock: bool) -> None:
    """Inserts a row through a blocking session or connection."""
    session = connection() if isinstance(connection, scoped_session) else connection
    if not isinstance(session, Session):
        connection.execute(_INSERT, row._asdict())
        return
    bind = _bind_of(session)
    if lock:
        _lock_changed_rows(session)
    session.execute(_INSERT, row._asdict(), bind_arguments={"bind": bind} if bind is not None else None)


async def insert_async(connection: Any, row: NewRow, lock: bool) -> None:
    """Like `insert`, for an asynchronous session, scoped session or connection."""
    await (connection if hasattr(connection, "run_sync") else connection()).run_sync(insert, row, lock)


def _lock_changed_rows(session: Session) -> None:
    """Takes the row locks of the session's next flush. They order two transactions, so they must precede the message.

    A flush would fail for an object that is still incomplete. SQLite needs no row locks, because the message's INSERT
    locks the whole database.
    """
    deleted = session.deleted
    if not (changed := [*session.dirty, *deleted]):
        return
    if len(changed) > UNFLUSHED_MAX and not session._flushing:  # An event listener can send during a flush.
        session.flush()
        return
    # The rollback of a savepoint releases its locks.
    transaction = session.get_nested_transaction() or session.get_transaction()
    locked = set() if transaction is None else _locked.setdefault(transaction, set())
    by_mapper: dict[Mapper[Any], list[InstanceState[Any]]] = {}
    for one in changed:
        state = sa.inspect(one)
        if state.key not in locked and (one in deleted or session.is_modified(one, include_collections=False)):
            by_mapper.setdefault(state.mapper.base_mapper, []).append(state)
    for mapper in sorted(by_mapper, key=lambda one: one.class_.__name__):
        _lock_rows(session, mapper, by_mapper[mapper])
        locked.update(state.key for state in by_mapper[mapper])


def _lock_rows(session: Session, mapper: Mapper[Any], states: list[InstanceState[Any]]) -> None:
    connection = session.connection({"mapper": mapper, "instance": states[0].obj()})
    if connection.dialect.name == "postgresql" and isinstance(mapper.local_table, sa.Table):
        key = mapper.primary_key
        rows = sa.select(*key).where(sa.tuple_(*key).in_([state.identity for state in states])).order_by(*key)
        connection.execute(rows.with_for_update(key_share=True))  # This is the lock of an UPDATE.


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
