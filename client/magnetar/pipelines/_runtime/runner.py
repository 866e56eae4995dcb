"""Runs a pipeline: one instance at a time works, others stand by. `instance.py` has what it does then."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Collection
from contextlib import AsyncExitStack

from magnetar.client import (
    Client,
    InvalidArgument,
    OrderRefused,
    Position,
    ProducerFenced,
    RetriableError,
)
from magnetar.pipelines._runtime.instance import PipelineInstance
from magnetar.pipelines._runtime.outage_monitor import CLOSE_S, OutageMonitor
from magnetar.pipelines._runtime.run_state import RunOptions, RunStatistics
from magnetar.pipelines._runtime.steps import RESULTS, ROWS
from magnetar.pipelines._state.changelog import create_state_topic, is_running
from magnetar.pipelines.pipeline import Pipeline

STANDBY_LOOKS = 3
"""Looks in a row that must find no other instance: while a shard is handed off, it is away for a moment."""
STANDBY_S = 2.0
OTHER_ENDS_S = 30.0
"""With `wait=False`, how long another instance may go on: one whose host has vanished seems to run for some seconds."""
RETRY_S = 1.0

log = logging.getLogger("magnetar.pipelines")


class PipelineRun:
    """One instance of a pipeline.

    start    where it begins to read, at its first start; None: with the first message that is stored
    drop     steps and topics that were taken out of the pipeline: their state is deleted
    memory   for tables and open windows of queries, such as `2GB`; None: a quarter of the machine's
    wait     False: it ends when it has done what is stored, and does not stand by
    report   gets a line when something happens that its operator should know
    """

    def __init__(
        self,
        client: Client,
        pipeline: Pipeline,
        *,
        start: Position | None = None,
        drop: Collection[str] = (),
        memory: str | None = None,
        wait: bool = True,
        report: Callable[[str], None] = log.info,
    ) -> None:
        if not pipeline.steps:
            raise InvalidArgument(f"a pipeline needs steps: add one with each() or sql(): pipeline=`{pipeline.name}`")
        self.client = client
        self.pipeline = pipeline
        self.options = RunOptions(start=start, drop=drop, memory=memory, wait=wait, report=report)
        self.statistics = RunStatistics()
        self.waiting = OutageMonitor(report)

    @property
    def rows(self) -> int:
        return self.statistics.counts[ROWS]

    @property
    def results(self) -> int:
        return self.statistics.counts[RESULTS]

    def stop(self) -> None:
        """End after the rows that are under way. It can be called in a signal handler."""
        self.options.stopping = True

    async def run(self) -> None:
        """Returns after `stop`, or at the end with `wait=False`. Outages are waited for.

        Raises StepFailed, InvalidArgument, OrderRefused if `wait=False` and another instance goes on, and MagnetarError
        for what waiting does not change.
        """
        if not await self.waiting.run(self._run(), lambda: self.options.stopping):
            self.options.report("ended while the cluster is away: the next start goes on from what is stored")

    async def _run(self) -> None:
        while not self.options.stopping:
            try:
                if await self._is_free():
                    await self._run_instance()
                    return
            except ProducerFenced:
                self.waiting.answered()
                self.options.report("another instance has taken over; this one stands by")
            except RetriableError as error:
                self.waiting.failed(error)
                await asyncio.sleep(RETRY_S)

    async def _run_instance(self) -> None:
        async with AsyncExitStack() as stack:
            try:
                await PipelineInstance(
                    self.client, self.pipeline, self.options, self.statistics, self.waiting, stack
                ).run()
            finally:
                self.statistics.behind = None
                self.waiting.begin("consumers and producers have closed", CLOSE_S)
        self.waiting.answered()

    async def _is_free(self) -> bool:
        """Waits until no other instance runs. False: it was stopped meanwhile. Raises OrderRefused."""
        with self.waiting.on("it is known who runs the pipeline"):
            await create_state_topic(self.client, self.pipeline.name)
            if not await is_running(self.client, self.pipeline.name):
                return True
        self.options.report("another instance runs; this one stands by")
        looks, began = 0, time.monotonic()
        while looks < STANDBY_LOOKS and not self.options.stopping:
            if not self.options.wait and not looks and time.monotonic() - began >= OTHER_ENDS_S:
                raise OrderRefused(
                    "another instance runs, and handles the stored rows: stop it first to handle them here "
                    f"pipeline=`{self.pipeline.name}`"
                )
            await asyncio.sleep(STANDBY_S)
            with self.waiting.on("it is known who runs the pipeline"):
                looks = 0 if await is_running(self.client, self.pipeline.name) else looks + 1
        return not self.options.stopping
