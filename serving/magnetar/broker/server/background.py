"""Background tasks of a broker. They are cancelled when the broker stops."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable

import structlog

from magnetar.catalog.errors import rpc_error_of
from magnetar.runtime.backoff import ExponentialBackoff
from magnetar.runtime.tasks import TaskSet
from magnetar.v1 import common_pb2

Work = Callable[[], Awaitable[None]]

log = structlog.get_logger("magnetar.broker")


class BackgroundTasks:
    """Runs a broker's background tasks.

    `run` logs failures. `retry_while_unavailable` retries work that no later event would trigger again.
    """

    def __init__(self, broker_id: str, rng: random.Random) -> None:
        self._broker_id = broker_id
        self._rng = rng
        self.tasks = TaskSet()

    def spawn(self, work: Work, name: str) -> None:
        self.tasks.spawn(self.run(work, name), name=f"{self._broker_id} {name}")

    def spawn_with_retries(self, work: Work, name: str) -> None:
        self.spawn(lambda: self.retry_while_unavailable(work), name)

    async def run(self, work: Work, name: str) -> None:
        try:
            await work()
        except Exception as error:
            if rpc_error_of(error) is not None:
                log.warning("background work failed", work=name, problem=str(error))
            else:
                log.exception("background work failed", work=name)

    async def retry_while_unavailable(self, work: Work) -> None:
        """Retries the work until the metadata store and the bookies respond, however long that takes."""
        backoff = ExponentialBackoff(self._rng.random)
        while True:
            try:
                return await work()
            except Exception as error:
                refused = rpc_error_of(error)
                if refused is None or refused.reason != common_pb2.ERROR_REASON_UNAVAILABLE:
                    raise
                log.warning("a background task failed and will be retried", problem=str(error))
            await asyncio.sleep(backoff.next_s())

    async def stop(self) -> None:
        tasks = list(self.tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
