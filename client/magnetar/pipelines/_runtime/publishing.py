"""Brings committed results to their targets: topics, databases and lakes.

The state keeps a result until its target has it. What is noted here is stored by the next commit.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import AsyncExitStack
from typing import Any

from magnetar.client import Client, InvalidArgument, Producer
from magnetar.client.message import from_microseconds
from magnetar.pipelines._runtime.outage_monitor import OutageMonitor
from magnetar.pipelines._runtime.sink_writer import SinkWriter
from magnetar.pipelines._state.checkpoint import StateRow
from magnetar.pipelines._state.outbox import confirm, is_sink, results_waiting, unconfirmed
from magnetar.pipelines._state.result_columns import ResultColumns
from magnetar.pipelines._state.store import AWAY, PIPELINE, RESULTS, PipelineState, targets_unavailable
from magnetar.pipelines.pipeline import Pipeline

PUBLISHED_BYTES = 16 << 20
"""Bytes of results that are under way at once, well below what a producer buffers."""

TURNS = 3
"""Turns of the event loop until results are sent. Else the thread that handles the next rows would hold them up: the
interpreter runs one thread at a time."""

AT_ONCE_S = 1.0
"""How long the next rows wait for a write to a database, which may be away."""

END_S = 30.0
"""How long a pipeline that ends waits for its last writes."""


class Publishing:
    """For the instance that runs the pipeline.

    writer   name of the pipeline and of its state: topics and sinks know its numbers by it
    stack    closes the producers and writers
    report   gets a line when something happens that the operator should know
    ends     whether the run ends: then no database and no lake that is away is waited for
    waiting  notices when topics do not answer
    """

    def __init__(
        self,
        client: Client,
        pipeline: Pipeline,
        writer: str,
        state: PipelineState,
        stack: AsyncExitStack,
        report: Callable[[str], None],
        ends: Callable[[], bool],
        waiting: OutageMonitor,
    ) -> None:
        self._client, self._writer, self._state, self._stack = client, writer, state, stack
        self._report, self._ends, self._waiting = report, ends, waiting
        self._producers: dict[str, Producer] = {}
        self._sending: asyncio.Task[dict[str, list[int]]] | None = None
        """Results that are under way to topics."""
        self.columns = ResultColumns(state, pipeline.sinks)
        self._sinks = [SinkWriter(sink, writer, state, self.columns, report, ends) for sink in pipeline.sinks.values()]

    @property
    def pending(self) -> int:
        """How many results wait for databases and lakes."""
        return sum(writer.pending for writer in self._sinks)

    def check_targets(self, drop: Collection[str]) -> None:
        """Raises InvalidArgument for results that no step writes. drop: targets whose waiting results are deleted."""
        names = {writer.sink.name for writer in self._sinks}
        for target in filter(is_sink, results_waiting(self._state)):
            numbers = [int(number) for number in self._state.rows(RESULTS + target)]
            if target in drop:
                confirm(self._state, target, numbers)
            elif target not in names:
                raise InvalidArgument(
                    f"{len(numbers):,} results wait for {target}, and no step writes there: "
                    f"add the step again, or delete them with --drop '{target}'"
                )

    async def open(self, commit: Callable[[], Awaitable[None]]) -> None:
        """Ask databases and lakes what they have. While one is away, it commits that and waits. Raises SinkRejected."""
        self._stack.push_async_callback(self._cancel)
        for writer in self._sinks:
            self._stack.push_async_callback(writer.close)
            await writer.open(commit)

    def note_arrivals(self) -> None:
        """Note which writes have ended, and which targets are away. Raises SinkRejected, and what a producer raises."""
        if self._sending is not None and self._sending.done():
            task, self._sending = self._sending, None
            for target, numbers in task.result().items():
                confirm(self._state, target, numbers)
        for writer in self._sinks:
            writer.note_arrivals()
        away = [writer.sink.name for writer in self._sinks if writer.is_unavailable]
        if away != targets_unavailable(self._state):
            self._state.put(PIPELINE, AWAY, StateRow(json.dumps(away).encode()) if away else None)

    async def arrived(self) -> None:
        """Wait until topics have all results that were sent. Raises as `note_arrivals`."""
        if self._sending is not None:
            with self._waiting.on("results have arrived in their topics"):
                await asyncio.wait([self._sending])
                self.note_arrivals()

    async def publish(self) -> None:
        """Send the results that may not have arrived. All are committed. Lakes get theirs now and then.

        On return those for topics are under way, while the next rows are handled and committed. The call after this one
        waits for them: behind a result that failed there must be no other.
        """
        await self.arrived()
        if topics := [target for target in results_waiting(self._state) if not is_sink(target)]:
            results = {target: unconfirmed(self._state, target) for target in topics}
            self._sending = asyncio.create_task(self._publish_to_all(results))
            for _ in range(TURNS):
                await asyncio.sleep(0)
        await self._wait([writer for writer in self._sinks if writer.start() and not writer.sink.pause_s], AT_ONCE_S)
        while any(writer.is_full for writer in self._sinks) and not self._ends():
            await self._write(AT_ONCE_S)

    async def _publish_to_all(self, results: Mapping[str, Sequence[tuple[int, StateRow]]]) -> dict[str, list[int]]:
        """Returns the numbers that have arrived. It does not touch the state, which steps use meanwhile."""
        sending = [asyncio.create_task(self._publish_to(target, some)) for target, some in results.items()]
        try:
            await asyncio.gather(*sending)
        finally:  # Else a producer that opens after a failure would fence that of the next instance.
            for task in sending:
                task.cancel()
            await asyncio.gather(*sending, return_exceptions=True)
        return {target: [number for number, _ in some] for target, some in results.items()}

    async def _cancel(self) -> None:
        if self._sending is not None:
            self._sending.cancel()
            await asyncio.wait([self._sending])
            if not self._sending.cancelled():
                self._sending.exception()  # Else asyncio logs it as forgotten.

    async def finish(self) -> None:
        """Wait for topics, and write what waits for databases and lakes. Raises as `note_arrivals`."""
        await self.arrived()
        while waiting := [writer for writer in self._sinks if writer.pending]:
            former = [writer.has for writer in waiting]
            ends = self._ends()
            await self._write(END_S if ends else AT_ONCE_S, at_once=True)
            if ends and [writer.has for writer in waiting] == former:
                names = ", ".join(writer.sink.name for writer in waiting)
                self._report(f"{self.pending:,} results wait for the next start: {names}")
                return

    async def _write(self, timeout_s: float, *, at_once: bool = False) -> None:
        for writer in self._sinks:
            writer.start(at_once=at_once)
        await self._wait(self._sinks, timeout_s)

    async def _wait(self, writers: Sequence[SinkWriter], timeout_s: float) -> None:
        """For their writes, and note those that have ended. Raises SinkRejected."""
        if writes := [writer.task for writer in writers if writer.task is not None]:
            await asyncio.wait(writes, timeout=timeout_s)
            self.note_arrivals()

    async def _publish_to(self, target: str, results: Sequence[tuple[int, StateRow]]) -> None:
        if target not in self._producers:
            producer = self._client.producer(target, name=self._writer)
            self._producers[target] = await self._stack.enter_async_context(producer)
            self._stack.push_async_callback(self._cancel)  # Before the producer closes.
        at = 0
        while at < len(results):
            receipts, size = [], 0
            while at < len(results) and size < PUBLISHED_BYTES:
                number, row = results[at]
                receipts.append(self._producers[target].send_nowait(row.value, sequence=number, **_message(row)))
                size += row.size_bytes
                at += 1
            for receipt in receipts:  # Without a task for each.
                await receipt


def _message(row: StateRow) -> dict[str, Any]:
    """The arguments of `send_nowait` for a result, beside payload and number."""
    return {
        "key": row.message_key,
        "event_time": None if row.event_time_us is None else from_microseconds(row.event_time_us),
        "properties": None if row.properties is None else json.loads(row.properties),
    }
