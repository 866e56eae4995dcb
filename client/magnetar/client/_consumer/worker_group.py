"""Runs several workers as one.

1. The workers stop together: on a signal, when one of their consumers is stopped, or when one of them fails. A process
   therefore never keeps running with only some of its workers.
2. A consumer that cannot be opened because of an outage is opened again until the group stops.
3. `/livez` does not depend on the cluster, because restarting the process would not end an outage.
4. No handler starts before all consumers are open. A new subscription does not get the messages that the others have
   finished, so one that opened later would miss some.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from typing import Any

from magnetar.client._consumer.bursts import Bursts
from magnetar.client._consumer.core import ConsumerCore
from magnetar.client._consumer.probes import serving_probes
from magnetar.client._consumer.worker_task import Around, Handler, WorkerTask, check_worker, enclosed
from magnetar.client.errors import InvalidArgument, RetriableError

CONCURRENCY_DEFAULT = 8
REOPEN_S = 0.5


log = logging.getLogger("magnetar.client")


class WorkerGroup[ConsumerT]:
    """Carries out one call of a client's `run`. Only `on_signal` and `on_stop` may be called outside its event loop."""

    def __init__(
        self,
        kind: type[ConsumerT],
        handlers: Mapping[ConsumerT, Handler],
        concurrency: int | Mapping[ConsumerT, int],
        grace_s: float,
        around: Around | None,
    ) -> None:
        """Validates the arguments of `run`, whose consumers must be instances of `kind`. Raises InvalidArgument."""
        if not isinstance(handlers, Mapping) or not handlers or not all(isinstance(one, kind) for one in handlers):
            raise InvalidArgument("run() takes a dict from this client's queue consumers to their handlers")
        if around is not None and not callable(around):
            raise InvalidArgument("around= takes a function that returns a context manager for a message")
        limits = concurrency if isinstance(concurrency, Mapping) else dict.fromkeys(handlers, concurrency)
        if limits.keys() - handlers.keys():
            raise InvalidArgument("concurrency= names a consumer that has no handler")
        self._members: dict[ConsumerT, tuple[Handler, int]] = {}
        for consumer, handle in handlers.items():
            check_worker(handle, limit := limits.get(consumer, CONCURRENCY_DEFAULT), grace_s)
            self._members[consumer] = enclosed(handle, around), limit
        self._grace_s = grace_s
        self._workers: dict[WorkerTask, ConsumerCore] = {}
        self._opening: set[asyncio.Task[Any]] = set()
        self._all_open = asyncio.Barrier(len(self._members))
        self._bursts: list[Bursts] = []
        self._is_stopping = False

    def on_signal(self, post: Callable[[Callable[[], None]], object]) -> None:
        """Starts no further handler, and uses `post` to call `signalled` in the event loop. For a signal handler."""
        self._stop_runs()
        post(self.signalled)

    def on_stop(self, post: Callable[[Callable[[], None]], object]) -> None:
        """Like `on_signal`, for `stop`."""
        self._stop_runs()
        post(self.stop)

    def _stop_runs(self) -> None:
        if self._bursts:
            self._bursts[0].stop()  # The others are its peers.

    def signalled(self) -> None:
        """Handles a termination signal, as `WorkerTask.signalled` does."""
        for worker in self._workers:
            worker.signalled()
        self.stop()

    def stop(self) -> None:
        """Stops all workers. Their running handlers have the grace period to finish."""
        self._is_stopping = True
        while self._opening:
            self._opening.pop().cancel()
        for core in self._workers.values():
            if core.lifetime.is_open:
                core.stop_delivery()

    async def run(
        self,
        opened: Callable[[ConsumerT], AbstractAsyncContextManager[ConsumerCore]],
        health_host: str,
        health_port: int | None,
    ) -> None:
        """Runs until all workers have stopped, and raises the first failure. `opened` opens and closes a consumer."""
        async with AsyncExitStack() as stack:
            if health_port is not None:
                probes = {"/livez": self._why_not_live, "/readyz": self._why_not_ready}
                await stack.enter_async_context(serving_probes(health_host, health_port, probes))
            outcomes = await asyncio.gather(*(self._work(one, opened) for one in self._members), return_exceptions=True)
        for outcome in outcomes:
            if isinstance(outcome, Exception):
                raise outcome

    async def _work(
        self, consumer: ConsumerT, opened: Callable[[ConsumerT], AbstractAsyncContextManager[ConsumerCore]]
    ) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._opening.add(task)
        async with AsyncExitStack() as stack:
            try:
                while not self._is_stopping:
                    try:
                        core = await stack.enter_async_context(opened(consumer))
                    except RetriableError as error:
                        log.warning("waiting for the cluster: %s", error)
                        await asyncio.sleep(REOPEN_S)
                    else:
                        await self._all_open.wait()
                        self._opening.discard(task)
                        await self._run_worker(core, *self._members[consumer])
                        return
            finally:
                self._opening.discard(task)
                self.stop()

    async def _run_worker(self, core: ConsumerCore, handle: Handler, concurrency: int) -> None:
        worker = WorkerTask(core, handle, concurrency, self._grace_s)
        self._workers[worker] = core
        core.bursts.peers = self._bursts
        self._bursts.append(core.bursts)
        if self._is_stopping or self._bursts[0].is_stopped:
            self.stop()
        stopped = asyncio.create_task(core.stopped.wait())
        stopped.add_done_callback(lambda _: self.stop())
        try:
            await worker.run()
        finally:
            stopped.cancel()

    def _why_not_live(self) -> str:
        return "all handler threads of a worker hang" if any(worker.is_stuck for worker in self._workers) else ""

    def _why_not_ready(self) -> str:
        if self._is_stopping:
            return "stopping"
        if len(self._workers) < len(self._members) or not all(map(_is_connected, self._workers.values())):
            return "waiting for the cluster"
        return self._why_not_live()


def _is_connected(core: ConsumerCore) -> bool:
    """Returns whether the consumer is attached to any shard. A pattern that matches no topic has no shards."""
    fetchers = core.subscription_fetchers
    return not fetchers or any(fetcher.is_open for fetcher in fetchers)
