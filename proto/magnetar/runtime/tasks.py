"""Keeps track of background tasks and of their cancellation."""

import asyncio
from collections.abc import Coroutine
from typing import Any, TypeVar

T = TypeVar("T")


class TaskSet(set[asyncio.Task[Any]]):
    """The background tasks of an object. A task leaves the set when it finishes.

    The event loop holds only weak references to tasks, so a task that nothing refers to can be garbage collected.
    """

    def spawn(self, work: Coroutine[Any, Any, T], name: str | None = None) -> asyncio.Task[T]:
        """Starts a task and adds it to the set."""
        return self.track(asyncio.create_task(work, name=name))

    def track(self, task: asyncio.Task[T]) -> asyncio.Task[T]:
        """Adds a task that is already running."""
        self.add(task)
        task.add_done_callback(self.discard)
        return task


def is_cancelled() -> bool:
    """Returns whether a `CancelledError` means that the current task itself was cancelled.

    Awaiting also raises that error when only the awaited object was cancelled. For example, grpc.aio cancels a call
    when its channel is closed. In that case the call has failed, and the task should continue.
    """
    task = asyncio.current_task()
    return task is None or task.cancelling() > 0
