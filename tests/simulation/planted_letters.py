"""Planted bugs in dead letters and workers. See `planted.py`."""

import asyncio
import os
from collections.abc import Callable
from typing import Any

from magnetar.client._admin import redrive
from magnetar.client._consumer.jobs import Job
from magnetar.client._consumer.worker_task import WorkerTask
from magnetar.client._core.dead_letters import Attempt
from magnetar.client._fetcher.dead_letter_producer import DeadLetters
from magnetar.client.client import Client


def acknowledged_before_the_copy_is_stored() -> None:
    store = DeadLetters._store

    async def later(self: DeadLetters, *arguments: Any) -> None:
        await asyncio.sleep(5.0)
        await store(self, *arguments)

    async def planted(self: DeadLetters, *arguments: Any) -> None:
        task = asyncio.create_task(later(self, *arguments))
        self._tasks.add(task)
        task.add_done_callback(lambda _: None if task.cancelled() else task.exception())

    DeadLetters._store = planted  # type: ignore[method-assign]


def copy_with_a_new_id_each_time() -> None:
    Attempt.producer_id = property(lambda self: os.urandom(16))  # type: ignore[assignment,method-assign]


def copy_whose_id_ignores_seeks() -> None:
    """What fails again after a seek counts as stored."""
    of = Attempt.producer_id.fget
    assert of is not None
    Attempt.producer_id = property(lambda self: of(self._replace(positions=0)))  # type: ignore[assignment,method-assign]


def redrive_that_does_not_number() -> None:
    """One that is interrupted and begun again publishes some dead letters twice."""
    redrive._send = lambda producer, message: producer.send_nowait(message.payload, key=message.key)


def redriven_for_all_subscriptions() -> None:
    redriver = Client._redriver
    Client._redriver = lambda self, topic, name, subscription: redriver(self, topic, name, None)


def worker_that_goes_on_behind_a_failure() -> None:
    """With the next message of the key, as after a success."""

    def planted(self: WorkerTask, job: Job, error: BaseException) -> None:
        self._finish(job, error)
        if (following := self._workload.succeeded(job.slot)) is not None:
            self._begin(following)
        self._begin_unblocked()

    WorkerTask._waiting_behind = lambda self, slot: []
    WorkerTask._failed = planted


PLANTS: dict[str, Callable[[], None]] = {
    "redrive that does not number": redrive_that_does_not_number,
    "redriven for all subscriptions": redriven_for_all_subscriptions,
    "worker that goes on behind a failure": worker_that_goes_on_behind_a_failure,
    "acknowledged before the dead letter is stored": acknowledged_before_the_copy_is_stored,
    "dead letter with a new id each time": copy_with_a_new_id_each_time,
    "dead letter whose id ignores seeks": copy_whose_id_ignores_seeks,
}
