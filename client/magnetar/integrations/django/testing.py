"""Runs a project's relay and workers inside a test, where they see the test's transaction."""

from collections.abc import Awaitable, Sequence
from functools import partial
from inspect import iscoroutine

from asgiref.sync import async_to_sync
from django.db import DEFAULT_DB_ALIAS, connections

from magnetar.client import Message, testing
from magnetar.client._tooling.consumers import Handler
from magnetar.client.errors import MagnetarError
from magnetar.integrations.django._settings import client
from magnetar.integrations.django._workers import find_workers
from magnetar.integrations.outbox import Relay, status
from magnetar.integrations.outbox._trigger import CREATE_TRIGGER

__all__ = ["run_workers"]

ROUNDS_MAX = 100


def run_workers(*names: str, databases: Sequence[str] = (DEFAULT_DB_ALIAS,), timeout: float = 30.0) -> int:
    """Publishes the outbox and calls the handlers in this thread, until no message is left. Needs a cluster.

    Args:
        names: The subscriptions or topics whose workers run. Without names, all workers run.
        databases: The aliases of the databases whose outboxes are published.
        timeout: See `magnetar.client.testing.drain`.

    Returns:
        The number of messages that were handled.

    Raises:
        Exception: A handler's own exception.
        MagnetarError: A row of the outbox cannot be published.
        TimeoutError: Messages remain.
    """
    workers, total = find_workers(names), 0
    for alias in databases:
        if connections[alias].vendor == "postgresql":  # Many projects create their test databases without migrations.
            with connections[alias].cursor() as cursor:
                cursor.execute(CREATE_TRIGGER)
    for _ in range(ROUNDS_MAX):
        for alias in databases:
            Relay(connections[alias], client).run(wait=False)
            for row in status(connections[alias]).failures:
                raise MagnetarError(f"a row of the outbox cannot be published: {row.error} (topic=`{row.topic}`)")
        handled = sum(testing.drain(one.consumer, partial(_call, one.handle), timeout=timeout) for one in workers)
        if not handled:
            return total
        total += handled
    raise TimeoutError(f"the handlers still send messages after {ROUNDS_MAX} rounds: name the workers to run")


def _call(handle: Handler, message: Message) -> object:
    """`async_to_sync` runs the queries of a coroutine in this thread, whose connection has the test's transaction."""
    result = handle(message)
    return async_to_sync(_awaited)(result) if iscoroutine(result) else result


async def _awaited(work: Awaitable[object]) -> object:
    return await work
