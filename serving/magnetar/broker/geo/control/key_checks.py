"""Runs the comparisons of `lost_keys.py` in the background, because they can take longer than a call or a switch."""

import asyncio
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial

from magnetar.broker.geo.control.lost_keys import Inspect, KeyComparison
from magnetar.catalog.errors import rpc_error_of
from magnetar.metadata.model.geo_records import GeoNamespace
from magnetar.metadata.model.records import TopicRecord
from magnetar.runtime.bounded import bounded_map
from magnetar.runtime.supervisor import Supervisor

WAIT_S = 3.0
FINGERPRINTS_MAX = 4_096
OUTCOME_KEPT_S = 30.0
"""How long a refusal waits for the caller's next request. The operator may have repaired the copy after that."""


@dataclass(slots=True)
class KeyCheck:
    """The outcome of a check. The switch may go on only if `problem` and `pending` are empty.

    Attributes:
        problem: Why the switch is refused.
        pending: The topics that were still being compared. The caller asks again.
        passed: The fingerprints of the topics whose keys the standby has.
    """

    problem: str = ""
    pending: list[str] = field(default_factory=list)
    passed: list[int] = field(default_factory=list)


class KeyChecks:
    def __init__(self, inspect: Inspect, tasks: Supervisor) -> None:
        self._inspect = inspect
        self._tasks = tasks
        self._passed: deque[int] = deque(maxlen=FINGERPRINTS_MAX)
        self._problems: dict[int, str] = {}
        self._running: asyncio.Task[None] | None = None
        """A broker compares one topic at a time, which bounds its memory."""

    async def check(self, record: GeoNamespace, topics: Sequence[TopicRecord]) -> KeyCheck:
        """Checks compacted topics, and waits up to WAIT_S for comparisons. Raises RpcError or MetadataError."""
        comparisons = [KeyComparison(self._inspect, record, topic) for topic in topics]
        fingerprints, found = await bounded_map(KeyComparison.fingerprint, comparisons), KeyCheck()
        due_s = asyncio.get_running_loop().time() + WAIT_S
        for topic, comparison, fingerprint in zip(topics, comparisons, fingerprints, strict=True):
            if fingerprint is None:
                continue
            if fingerprint in record.compared_keys or fingerprint in self._passed:
                found.passed.append(fingerprint)
                continue
            if fingerprint not in self._problems:
                await self._advance(comparison, fingerprint, due_s)
            if problem := self._problems.pop(fingerprint, ""):
                return KeyCheck(problem)
            # Even if the topic has passed, the fingerprints and the list of topics may have changed meanwhile.
            found.pending.append(topic.topic)
        return found

    async def _advance(self, comparison: KeyComparison, fingerprint: int, due_s: float) -> None:
        if self._running is None or self._running.done():
            self._running = self._tasks.spawn(partial(self._compare, comparison, fingerprint), "compare keys")
        await asyncio.wait([self._running], timeout=max(0, due_s - asyncio.get_running_loop().time()))

    async def _compare(self, comparison: KeyComparison, fingerprint: int) -> None:
        problem = "the keys of a compacted topic could not be compared: try again, or see the broker's log"
        try:
            problem = await comparison.why_incomplete()
        except Exception as error:
            if (refused := rpc_error_of(error)) is None:
                raise
            problem = refused.message
        finally:
            if problem:
                self._problems[fingerprint] = problem
                asyncio.get_running_loop().call_later(OUTCOME_KEPT_S, self._problems.pop, fingerprint, "")
            else:
                self._passed.append(fingerprint)
