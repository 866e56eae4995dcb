"""Notices inputs that no longer follow their source database, and would otherwise look like idle tables.

A mirror marks the schema of a topic that it has left. A connector of Debezium that has failed sends no heartbeats.
"""

import asyncio
import math
import time
from collections.abc import Callable, Collection
from contextlib import AsyncExitStack, suppress

from magnetar.client import Client, MagnetarError
from magnetar.pipelines._runtime.debezium_rows import last_heartbeat_us
from magnetar.pipelines._runtime.run_state import RunStatistics
from magnetar.pipelines._state.store import PipelineState

SCHEMAS_S = 60.0
"""The interval at which the schemas of mirrored topics are fetched."""

SILENT_S = 600.0
"""The age of the last heartbeat from which a connector is reported. The manual's connector sends one every 10 s."""


class StaleInputs:
    """The checks for one instance of a pipeline. Each finding is reported once, and stays in the statistics."""

    def __init__(
        self, client: Client, statistics: RunStatistics, report: Callable[[str], None], stack: AsyncExitStack
    ) -> None:
        self._client, self._statistics, self._report = client, statistics, report
        self._fetched_at: dict[str, float] = {}
        self._fetching: asyncio.Task[None] | None = None
        self._silent: set[str] = set()
        stack.callback(lambda: self._fetching and self._fetching.cancel())

    def check_mirrors(self, topics: Collection[str]) -> None:
        """Starts to fetch the schemas that are due. The rows must not wait for that during a metadata outage."""
        now = time.monotonic()
        due = sorted(one for one in topics if now - self._fetched_at.get(one, -math.inf) >= SCHEMAS_S)
        if due and (self._fetching is None or self._fetching.done()):
            self._fetched_at |= dict.fromkeys(due, now)
            self._fetching = asyncio.create_task(self._fetch(due))

    async def finish(self, topics: Collection[str]) -> None:
        """Waits until the schema of each of these mirrored topics has been checked."""
        for _ in range(2):
            if self._fetching is not None:
                await self._fetching
            self.check_mirrors({*topics} - self._fetched_at.keys())

    async def _fetch(self, topics: Collection[str]) -> None:
        from magnetar.pipelines._runtime.samples import registered_columns

        for topic in topics:
            with suppress(MagnetarError):  # The next check tries again.
                ended = (await registered_columns(self._client, topic)).ended
                if ended and not self._statistics.ended_mirrors.get(topic):
                    self._report(
                        f"{topic} is no longer mirrored, so the results are out of date: read the table's new topic, "
                        f"or mirror the table again ({ended})"
                    )
                self._statistics.ended_mirrors = {**self._statistics.ended_mirrors, topic: bool(ended)}

    def check_heartbeats(self, state: PipelineState, topics: Collection[str], *, is_at_end: bool) -> None:
        """Records the times of the heartbeats. An old one proves nothing while newer messages are unread."""
        times = {topic: found / 1e6 for topic in topics if (found := last_heartbeat_us(state, topic))}
        self._statistics.heartbeats_at = times
        silent = {topic for topic, at in times.items() if time.time() - at >= SILENT_S}
        self._silent &= silent
        for topic in sorted(silent - self._silent) if is_at_end else ():
            self._silent.add(topic)
            self._report(
                f"Debezium has sent no heartbeat to {topic} for {(time.time() - times[topic]) // 60:,.0f} minutes, so "
                "the results may be out of date: check the connector's status and log in Kafka Connect"
            )
