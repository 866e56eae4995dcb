"""Runs a pipeline with one active instance while others stand by. See `instance.py` for the active instance."""

import asyncio
import gc
import logging
import re
import time
from collections.abc import Callable, Collection
from contextlib import AsyncExitStack

from magnetar.client import (
    Client,
    InvalidArgument,
    OperationRefused,
    Position,
    ProducerFenced,
    RetriableError,
    TopicNotFound,
)
from magnetar.pipelines._model.functions import NeedsRebuild
from magnetar.pipelines._runtime.instance import PipelineInstance
from magnetar.pipelines._runtime.outage_monitor import CLOSE_S, OutageMonitor
from magnetar.pipelines._runtime.recovery.repairs import InputChanged
from magnetar.pipelines._runtime.replaced_rows import RowWasReplaced
from magnetar.pipelines._runtime.run_state import Role, RunOptions, RunStatistics
from magnetar.pipelines._runtime.steps import RESULTS, ROWS
from magnetar.pipelines._state.changelog import create_state_topic, is_running, state_topic
from magnetar.pipelines.pipeline import Pipeline

STANDBY_CHECKS = 3
"""How many consecutive checks must find no other instance before this one takes over.

One check is not enough, because a running instance is briefly not listed while a shard moves to another broker.
"""
STANDBY_S = 2.0
OTHER_ENDS_S = 30.0
"""With `wait=False`, how long to wait for another instance to exit. An instance whose host has vanished appears to be
running for some seconds.
"""
RETRY_S = 1.0
REBUILT_S = 600.0
"""A run stops if it needs the same rebuild again within this time, as when a trigger keeps a table empty."""

log = logging.getLogger("magnetar.pipelines")


class PipelineRun:
    """Runs a pipeline in this process, as the active instance or on standby.

    Args:
        start: Where to start reading on the pipeline's first run. Defaults to the first stored message.
        drop: Steps and topics that were removed from the pipeline and whose state is to be deleted.
        no_rebuild: Steps whose edits apply only to new rows.
        rebuild: Steps whose results are computed again from the stored input.
        memory: The memory limit for the tables and open windows of queries, such as `2GB`. Defaults to a quarter of the
            machine's memory.
        wait: If False, the run finishes once it has processed the stored messages, and does not stand by.
        close_windows: Whether a run with `wait=False` closes all open windows before it finishes.
        report: Receives a line of text for each event that the operator should know about.
    """

    def __init__(
        self,
        client: Client,
        pipeline: Pipeline,
        *,
        start: Position | None = None,
        drop: Collection[str] = (),
        no_rebuild: Collection[str] = (),
        rebuild: Collection[str] = (),
        memory: str | None = None,
        wait: bool = True,
        close_windows: bool = False,
        report: Callable[[str], None] = log.info,
    ) -> None:
        if not pipeline.steps:
            raise InvalidArgument(
                f"a pipeline needs at least one step: add one with each() or sql() (pipeline=`{pipeline.name}`)"
            )
        self.client = client
        self.pipeline = pipeline
        self.options = RunOptions(
            start=start,
            drop=drop,
            no_rebuild=no_rebuild,
            rebuild=rebuild,
            memory=memory,
            wait=wait,
            report=report,
            close_windows=close_windows,
        )
        self.statistics = RunStatistics()
        self.waiting = OutageMonitor(report)
        self._missing = 0, ""
        """The number of starts at the last report of a missing topic, and that topic."""

    @property
    def rows(self) -> int:
        return self.statistics.counts[ROWS]

    @property
    def results(self) -> int:
        return self.statistics.counts[RESULTS]

    def stop(self) -> None:
        """Stops the run after the rows in progress. Safe to call from a signal handler."""
        self.options.stopping = True

    async def run(self) -> None:
        """Runs until `stop` is called or, with `wait=False`, until the end of the input. Waits through outages.

        Raises:
            StepFailed: A step failed.
            InvalidArgument: The pipeline does not fit its input or its stored state.
            OperationRefused: `wait` is False and another instance keeps running.
            MagnetarError: Another error occurred for which retrying does not help.
        """
        if not await self.waiting.run(self._run(), lambda: self.options.stopping):
            self.options.report(
                "stopped while the cluster was unavailable: the next start resumes from the last commit"
            )

    async def _run(self) -> None:
        outdated, outdated_at, rebuilds = "", 0.0, 0
        while not self.options.stopping:
            has_run, replaced = False, None
            try:
                if await self._is_free():
                    has_run = True
                    await self._run_instance()
                    return
            except ProducerFenced:
                self.waiting.on_response()
                self.options.report("another instance has taken over; this one is on standby")
            except InputChanged:
                self.waiting.on_response()
            except TopicNotFound as error:
                await self._check_recoverable(error)
            except RowWasReplaced:
                replaced = self.options.replaced
            except NeedsRebuild as error:  # A schema has changed, or a table is gone. The next instance rebuilds.
                is_futile = self.statistics.rebuilds == rebuilds or time.monotonic() - outdated_at < REBUILT_S
                if str(error) == outdated and is_futile:
                    raise
                outdated, outdated_at, rebuilds = str(error), time.monotonic(), self.statistics.rebuilds
            except RetriableError as error:
                self.waiting.failed(error)
                await asyncio.sleep(RETRY_S)
            self.options.replaced = replaced or {}
            if has_run:
                # Reference cycles keep the instance's state and DuckDB's tables, and full collections are rare.
                gc.collect()

    async def _check_recoverable(self, error: TopicNotFound) -> None:
        """Raises the error unless a new instance can wait for the topic or create it, without starting over."""
        found = re.search(r"topic=`(.*?)`", str(error))
        if not self.statistics.starts or found is None or found[1] == state_topic(self.pipeline.name):
            raise error
        if self._missing != (self.statistics.starts, found[1]):
            self._missing = self.statistics.starts, found[1]
            self.options.report(f"{found[1]} was deleted or is being restored")
        self.waiting.on_response()
        await asyncio.sleep(RETRY_S)

    async def _run_instance(self) -> None:
        self.statistics.role = Role.STARTING
        async with AsyncExitStack() as stack:
            try:
                await PipelineInstance(
                    self.client, self.pipeline, self.options, self.statistics, self.waiting, stack
                ).run()
            finally:
                self.statistics.instance_ended()
                self.waiting.begin("consumers and producers have closed", CLOSE_S)
        self.waiting.on_response()

    async def _is_free(self) -> bool:
        """Waits until no other instance runs. Returns False if this run is stopped first. Raises OperationRefused."""
        with self.waiting.on("the check for another running instance completes"):
            await create_state_topic(self.client, self.pipeline.name)
            if not await is_running(self.client, self.pipeline.name):
                return True
        self.statistics.role = Role.STANDBY
        self.options.report("another instance is running; this one is on standby")
        looks, began = 0, time.monotonic()
        while looks < STANDBY_CHECKS and not self.options.stopping:
            if not self.options.wait and not looks and time.monotonic() - began >= OTHER_ENDS_S:
                raise OperationRefused(
                    "another instance is running and is already processing the stored rows: stop that instance first "
                    f"(pipeline=`{self.pipeline.name}`)"
                )
            await asyncio.sleep(STANDBY_S)
            with self.waiting.on("the check for another running instance completes"):
                looks = 0 if await is_running(self.client, self.pipeline.name) else looks + 1
        return not self.options.stopping
