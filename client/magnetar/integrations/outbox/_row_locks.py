"""Takes the row locks of a SQLAlchemy session's next flush, without flushing.

The locks order two transactions, so they must precede the message. A flush would fail for an object that is still
incomplete. The locks are taken on the connections that the flush uses, or the flush would wait for them. They are also
taken in its order, or they could deadlock with the flush of a transaction that sends no message.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import groupby
from typing import Any
from weakref import WeakKeyDictionary

import sqlalchemy as sa
from sqlalchemy.orm import InstanceState, Mapper, Session, SessionTransaction, UOWTransaction, unitofwork
from sqlalchemy.util import topological

UNFLUSHED_MAX = 1_000
"""A session with more changed objects is flushed. A loop would otherwise examine all of them for each message."""

ACTIONS = frozenset({"SaveUpdateAll", "DeleteAll", "SaveUpdateState", "DeleteState"})
"""The classes of the steps of a flush that `_flush_order` recognizes by name."""

log = logging.getLogger("magnetar.outbox")

_locked: WeakKeyDictionary[SessionTransaction, set[object]] = WeakKeyDictionary()
"""The identities of the objects whose rows each transaction has locked."""


def check_internals() -> None:
    """Logs a warning if the installed SQLAlchemy lacks a private name that the outbox uses."""
    needed = [
        (Session(), "_flushing"),
        (Session, "_autoflush"),
        (UOWTransaction, "_generate_actions"),
        (Mapper, "_persistent_sortkey_fn"),
    ]
    missing = [name for owner, name in needed if not hasattr(owner, name)]
    missing += sorted(ACTIONS - {name.lstrip("_") for name in vars(unitofwork)})
    if missing:
        log.warning(
            "SQLAlchemy %s has changed how it flushes, so sending through a session may fail, deadlock or reorder the "
            "messages of a row: send through a connection, or use a version that Magnetar's manual names "
            "(missing=`%s`)", sa.__version__, ", ".join(missing),
        )  # fmt: skip


def lock_changed_rows(session: Session) -> None:
    """Locks the rows in PostgreSQL. SQLite needs no row locks, because the message's INSERT locks the database."""
    deleted = session.deleted
    if not (changed := [*session.dirty, *deleted]):
        return
    if len(changed) > UNFLUSHED_MAX and not session._flushing:  # An event listener can send during a flush.
        session.flush()
        return
    # The rollback of a savepoint releases its locks.
    transaction = session.get_nested_transaction() or session.get_transaction()
    locked = set() if transaction is None else _locked.setdefault(transaction, set())
    unlocked = (one for one in changed if sa.inspect(one).key not in locked)
    states = {sa.inspect(one) for one in unlocked if one in deleted or session.is_modified(one, False)}
    with as_flush(session):
        ordered = [one for one in _flush_order(session) if one in states] if len(states) > 1 else [*states]
        for (mapper, connection), group in groupby(ordered, lambda one: _target_of(session, one)):
            _lock_rows(connection, mapper, [state.identity for state in group])
    locked.update(state.key for state in states)


@contextmanager
def as_flush(session: Session) -> Iterator[None]:
    """Sets the flag by which SQLAlchemy's recipe for read replicas chooses the primary database."""
    before, session._flushing = session._flushing, True
    try:
        yield
    finally:
        session._flushing = before


def _flush_order(session: Session) -> Iterator[InstanceState[Any]]:
    """Yields the stored objects in the order of the plan that SQLAlchemy makes for a flush."""
    plan: Any = UOWTransaction(session)
    for one in (*session.new, *session.dirty):
        plan.register_object(sa.inspect(one))
    for one in session.deleted:
        plan.register_object(sa.inspect(one), isdelete=True)
    with _forgetting_loads(session):
        actions = sorted(plan._generate_actions(), key=lambda action: action.sort_key)
    for independent in topological.sort_as_subsets(plan.dependencies, actions):
        groups: dict[tuple[str, Any], list[InstanceState[Any]]] = {}
        for action in independent:
            kind = type(action).__name__.lstrip("_")
            if kind in ("SaveUpdateAll", "DeleteAll"):
                found = plan.states_for_mapper_hierarchy(action.mapper, kind == "DeleteAll", False)
                groups[kind, action.mapper] = list(found)
            elif kind in ("SaveUpdateState", "DeleteState"):  # The classes refer to each other or to themselves.
                groups.setdefault((kind, action.mapper), []).append(action.state)
        for (_, mapper), states in groups.items():
            yield from sorted((one for one in states if one.key), key=mapper._persistent_sortkey_fn)


@contextmanager
def _forgetting_loads(session: Session) -> Iterator[None]:
    """A plan loads the children of deleted objects. The flush would detach them even if an UPDATE has moved them."""
    states = [sa.inspect(one) for one in session.deleted]
    unloaded = [(state, state.unloaded.intersection(state.mapper.relationships.keys())) for state in states]
    yield
    for state, names in unloaded:
        if loaded := [name for name in names if name in state.dict and not state.attrs[name].history.has_changes()]:
            session.expire(state.obj(), loaded)


def _target_of(session: Session, state: InstanceState[Any]) -> tuple[Mapper[Any], sa.Connection]:
    mapper = state.mapper.base_mapper
    if session.connection_callable is not None:  # The session is sharded.
        return mapper, session.connection_callable(mapper, state.obj())
    return mapper, session.connection({"bind": session.get_bind(mapper)})


def _lock_rows(connection: sa.Connection, mapper: Mapper[Any], identities: list[Any]) -> None:
    if connection.dialect.name == "postgresql" and isinstance(mapper.local_table, sa.Table):
        key = sa.tuple_(*mapper.primary_key)
        rows = sa.select(*mapper.primary_key).where(key.in_(identities))
        if len(identities) > 1:  # The database may sort text differently than Python.
            rows = rows.order_by(sa.case(*((key.in_([one]), place) for place, one in enumerate(identities))))
        connection.execute(rows.with_for_update(key_share=True))  # This is the lock of an UPDATE.
