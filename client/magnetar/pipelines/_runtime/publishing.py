"""Delivers committed results to their targets: topics, databases and data lakes.

A result stays in the state until its target has stored it. This module then marks the result as delivered, and the
pipeline's next commit makes that change durable.
"""

import asyncio
import json
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import AsyncExitStack
from typing import Any

from magnetar.client import Client, InvalidArgument, Producer, Receipt
from magnetar.client._tooling.values import TOMBSTONE
from magnetar.client.message import from_microseconds
from magnetar.pipelines._model.functions import StepResult
from magnetar.pipelines._runtime.outage_monitor import OutageMonitor
from magnetar.pipelines._runtime.sink_writer import SinkWriter, dead_letter_topic
from magnetar.pipelines._state.checkpoint import StateRow
from magnetar.pipelines._state.outbox import confirm, is_sink, results_waiting, unconfirmed
from magnetar.pipelines._state.result_columns import ResultColumns
from magnetar.pipelines._state.sink_tables import TableWatch, drop_pending
from magnetar.pipelines._state.store import PIPELINE, RESULTS, UNAVAILABLE, PipelineState
from magnetar.pipelines.pipeline import Pipeline

PUBLISHED_BYTES = 16 << 20
"""Maximum bytes of results in flight, well below the size of a producer's buffer."""

SEND_ITERATIONS = 3
"""The number of event loop iterations needed to send results.

The pipeline yields to the event loop this many times before it processes the next rows. That processing runs in another
thread and competes for Python's GIL, which would delay the results.
"""

AT_ONCE_S = 1.0
"""How long processing pauses for a write to a database. After that the write continues in the background."""

END_S = 30.0
"""How long a stopping pipeline waits for its last writes."""


class Publishing:
    """Delivers the results of the active pipeline instance.

    Args:
        writer: Identifies the pipeline and its state. Topics and sinks track result numbers under this name.
        stack: Closes the producers and sink writers.
        report: Receives a line of text for each event that the operator should know about.
        ends: Returns whether the run is stopping, in which case unavailable sinks are not waited for.
        waiting: Detects that topics are not responding.
        accepted: The steps whose tables may lack rows.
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
        accepted: Collection[str] = (),
    ) -> None:
        self._client, self._writer, self._state, self._stack = client, writer, state, stack
        self._report, self._ends, self._waiting = report, ends, waiting
        self._producers: dict[str, Producer] = {}
        self._sending: asyncio.Task[dict[str, list[int]]] | None = None
        """The task that is sending results to topics."""
        self.columns = ResultColumns(state, pipeline.sinks, report)
        self._sinks = [
            SinkWriter(
                sink, writer, state, self.columns, report, TableWatch(pipeline, name, state, report, accepted), ends,
                dead_letter_topic(pipeline, name),
            )
            for name, sink in pipeline.sinks.items()
        ]  # fmt: skip
        self._commit: Callable[[], Awaitable[None]]

    @property
    def pending(self) -> int:
        """The number of results that are pending for sinks."""
        return sum(writer.pending for writer in self._sinks)

    @property
    def filled_sinks(self) -> set[str]:
        """The sinks whose tables existed at the start, and have received results."""
        return {writer.sink.name for writer in self._sinks if writer.is_filled}

    @property
    def has_dead_letters(self) -> bool:
        """Whether, after `finish`, results that a sink rejected still have to be committed or published."""
        return self._has_rejected or not all(map(is_sink, results_waiting(self._state)))

    @property
    def _has_rejected(self) -> bool:
        return any(writer.rejected and writer.task is None for writer in self._sinks)

    def take_dead_letters(self) -> list[tuple[str, StepResult]]:
        """Returns the results that sinks rejected, each with its dead-letter topic. The caller must commit them."""
        return [(writer.dead_letters or "", letter) for writer in self._sinks for letter in writer.take_dead_letters()]

    def check_targets(self, drop: Collection[str]) -> None:
        """Deletes the pending results of the sinks named in `drop`.

        Raises:
            InvalidArgument: Results are pending for a sink that is not in `drop` and that no step writes to.
        """
        names = {writer.sink.name for writer in self._sinks}
        for target in filter(is_sink, results_waiting(self._state)):
            numbers = [int(number) for number in self._state.rows(RESULTS + target)]
            if target in drop:
                drop_pending(self._state, target)
            elif target not in names:
                raise InvalidArgument(
                    f"{len(numbers):,} results are pending for {target}, but no step writes there: add the step "
                    f"again, or delete them with --drop '{target}'"
                )

    def hold(self, sinks: Collection[str]) -> None:
        """Starts no writes to these sinks until the next call."""
        for writer in self._sinks:
            writer.is_held = writer.sink.name in sinks

    async def open(self, commit: Callable[[], Awaitable[None]]) -> None:
        """Asks each sink for its last result number. Raises SinkRejected.

        If a sink is unavailable, records the outage in the state, commits, and waits for the sink.
        """
        self._commit = commit
        self._stack.push_async_callback(self._cancel)
        for writer in self._sinks:
            self._stack.push_async_callback(writer.close)
            await writer.open(commit)

    def note_arrivals(self) -> None:
        """Records finished writes and unavailable targets. Raises SinkRejected, or the error of a producer."""
        if self._sending is not None and self._sending.done():
            task, self._sending = self._sending, None
            for target, numbers in task.result().items():
                confirm(self._state, target, numbers)
        for writer in self._sinks:
            writer.note_arrivals()
        unavailable = [writer.sink.name for writer in self._sinks if writer.is_unavailable]
        self._state.update_json(PIPELINE, UNAVAILABLE, unavailable or None)

    async def arrived(self) -> None:
        """Waits until the topics have stored all results that were sent. Raises the errors of `note_arrivals`."""
        if self._sending is not None:
            with self._waiting.on("the results are published to their topics"):
                await asyncio.wait([self._sending])
                self.note_arrivals()

    async def publish(self) -> None:
        """Sends the unconfirmed results, all of which must be committed. Data lakes are written only periodically.

        On return, the results for topics are still in flight while the next rows are processed and committed. The next
        call waits for them first, because no result may be stored after a result that failed.
        """
        await self.publish_to_topics()
        await self._wait([writer for writer in self._sinks if writer.start() and not writer.sink.pause_s], AT_ONCE_S)
        while (self._has_rejected or any(writer.is_full for writer in self._sinks)) and not self._ends():
            if self._has_rejected:
                await self._commit()
            await self._write(AT_ONCE_S)

    async def publish_to_topics(self) -> None:
        """Like `publish`, but does not write to sinks."""
        await self.arrived()
        if topics := [target for target in results_waiting(self._state) if not is_sink(target)]:
            results = {target: unconfirmed(self._state, target) for target in topics}
            self._sending = asyncio.create_task(self._publish_to_all(results))
            for _ in range(SEND_ITERATIONS):
                await asyncio.sleep(0)

    async def _publish_to_all(self, results: Mapping[str, Sequence[tuple[int, StateRow]]]) -> dict[str, list[int]]:
        """Returns the delivered result numbers by target. Does not touch the state, which steps use concurrently."""
        sending = [asyncio.create_task(self._publish_to(target, some)) for target, some in results.items()]
        try:
            await asyncio.gather(*sending)
        finally:
            # If one task fails, cancel the others. Otherwise one of them could open its producer late, and fence the
            # producer of the pipeline instance that has taken over.
            for task in sending:
                task.cancel()
            await asyncio.gather(*sending, return_exceptions=True)
        return {target: [number for number, _ in some] for target, some in results.items()}

    async def _cancel(self) -> None:
        if self._sending is not None:
            self._sending.cancel()
            await asyncio.wait([self._sending])
            if not self._sending.cancelled():
                self._sending.exception()  # Otherwise asyncio logs the exception as never retrieved.

    async def finish(self) -> None:
        """Waits for the topics and writes the results pending for sinks. Raises the errors of `note_arrivals`."""
        await self.arrived()
        await self._wait([writer for writer in self._sinks if not writer.pending], END_S)  # They create empty tables.
        while waiting := [writer for writer in self._sinks if writer.pending and (writer.task or not writer.rejected)]:
            former = [writer.has for writer in waiting]
            ends = self._ends()
            await self._write(END_S if ends else AT_ONCE_S, at_once=True)
            if ends and [writer.has for writer in waiting] == former and not self._has_rejected:
                names = ", ".join(writer.sink.name for writer in waiting)
                self._report(f"{self.pending:,} pending results will be written after the next start: {names}")
                return

    async def _write(self, timeout_s: float, *, at_once: bool = False) -> None:
        for writer in self._sinks:
            writer.start(at_once=at_once)
        await self._wait(self._sinks, timeout_s)

    async def _wait(self, writers: Sequence[SinkWriter], timeout_s: float) -> None:
        """Waits for the writes of these writers and records the finished ones. Raises SinkRejected."""
        if writes := [writer.task for writer in writers if writer.task is not None]:
            await asyncio.wait(writes, timeout=timeout_s)
            self.note_arrivals()

    async def _publish_to(self, target: str, results: Sequence[tuple[int, StateRow]]) -> None:
        if target not in self._producers:
            producer = self._client.producer(target, name=self._writer, sequence_gaps=True)
            self._producers[target] = await self._stack.enter_async_context(producer)
            # The stack unwinds in reverse, so sending is cancelled before the producer closes.
            self._stack.push_async_callback(self._cancel)
        at = 0
        while at < len(results):
            receipts, size = list[Receipt](), 0
            while at < len(results) and size < PUBLISHED_BYTES:
                number, row = results[at]
                if receipts and row.size_bytes > PUBLISHED_BYTES:
                    break  # The dead letter of a large row may need all of the producer's capacity.
                payload = TOMBSTONE if _is_deletion(row) else row.value
                receipts.append(self._producers[target].send_nowait(payload, sequence=number, **_message(row)))
                size += row.size_bytes
                at += 1
            for receipt in receipts:  # Awaiting in order avoids creating a task for each receipt.
                await receipt


def _is_deletion(row: StateRow) -> bool:
    """Returns whether a result deletes its key. A dead letter may also be empty, but it has properties."""
    return not row.value and row.message_key is not None and row.properties is None


def _message(row: StateRow) -> dict[str, Any]:
    """Returns the arguments of `send_nowait` for a result, other than the payload and the sequence number."""
    return {
        "key": row.message_key,
        "event_time": None if row.event_time_us is None else from_microseconds(row.event_time_us),
        "properties": None if row.properties is None else json.loads(row.properties),
    }
