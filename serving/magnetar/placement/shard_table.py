"""Which shards a broker has, and what it does with each: one row a shard, in one state at a time.

    event                                            from            to
    requested, or expected from another broker       none, IDLE      OPENING
    opened                                           OPENING         SERVING
    unused for a while                               SERVING         CLOSING
    claimed with open ledgers, or handed off closed  none, IDLE      CLOSING
    closed                                           CLOSING         IDLE
    found in the records, closed                     none, IDLE      IDLE
    its topic is deleted                             none, SERVING   DELETING
                                                     or IDLE
    failed, lost, handed off, deleted                any             none

A shard without a row has another owner or none, or this broker has not read its record yet.

Invariants:

1. A shard that is OPENING, CLOSING or DELETING has exactly one task. Only that task, or its end, leaves the state.
2. Between the check of a state and the transition nothing is awaited.
3. Nothing is queued in the table. A caller that needs another state waits for the task, and then looks again.
4. IDLE is a hint. If the shard is another broker's by now, the next claim is refused.

Interleavings:

- A request during CLOSING waits until the log is closed, and opens the shard by a claim like any other. If closing
  failed, this claim recovers what is left. Of several requests the first one opens it, the others join.
- A deletion during OPENING or CLOSING waits for the end. If a request opens the shard first, the deletion waits for
  that, too, and then deletes the open shard.
- A caller that is cancelled while it waits changes nothing: the task goes on for the others.
- An idle shard that is handed off is CLOSING meanwhile. A request waits for the transaction, and its claim is then
  refused with the new owner's address.
- The end of a task may be noticed after the next transition: closing makes the shard IDLE, and a request opens it at
  once. So each transition makes a new row, and the end of a task removes no row but its own.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Coroutine, Iterable, Iterator
from dataclasses import dataclass, replace
from enum import Enum

from magnetar.managed_log.segments.retention import DEFAULT_RULES, RetentionRules
from magnetar.shard.shard import ServedShard


class ServingState(Enum):
    OPENING = 1
    """It is claimed, and its log is opened. Requests wait for it."""
    SERVING = 2
    """Its log is open. This includes a hand-off: the shard itself redirects its clients."""
    CLOSING = 3
    """Its log is being closed, or the closed shard is being handed off."""
    IDLE = 4
    """This broker owns it, all of its ledgers are closed, and nothing of it is in memory but its row."""
    DELETING = 5
    """It is being deleted with all its ledgers. Requests are refused."""


TRANSITIONS: dict[ServingState | None, set[ServingState]] = {
    None: {ServingState.OPENING, ServingState.CLOSING, ServingState.IDLE, ServingState.DELETING},
    ServingState.OPENING: {ServingState.SERVING},
    ServingState.SERVING: {ServingState.CLOSING, ServingState.DELETING},
    ServingState.CLOSING: {ServingState.IDLE},
    ServingState.IDLE: {ServingState.OPENING, ServingState.CLOSING, ServingState.IDLE, ServingState.DELETING},
    ServingState.DELETING: set(),
}
"""None = no row. From every state a shard can lose its row."""

NEVER_US = 1 << 63

BUSY = frozenset({ServingState.OPENING, ServingState.CLOSING, ServingState.DELETING})


@dataclass(frozen=True, slots=True, eq=False)
class ShardRow:
    """One shard in one state.

    task           OPENING, CLOSING, DELETING: what is under way
    shard          SERVING
    revisit_us     IDLE: when to open it, because there may be something to trim; NEVER_US: it has no messages
    keeping        IDLE: the rules from which that follows
    wakes_at_us    IDLE: when to open it, because a scheduled message is due soon after that; 0 = never
    unused_epoch   IDLE: the epoch in which it was closed here, unused; 0 = it was another broker's, perhaps in use
    """

    state: ServingState
    task: asyncio.Task[None] | None = None
    shard: ServedShard | None = None
    revisit_us: int = 0
    keeping: RetentionRules = DEFAULT_RULES
    wakes_at_us: int = 0
    unused_epoch: int = 0


class ShardTable:
    """See the module. Its length and its items are those of the shards that are SERVING."""

    def __init__(self) -> None:
        self._rows: dict[int, ShardRow] = {}
        self._by_topic: dict[str, dict[ServedShard, None]] = {}
        self._counts = Counter[ServingState]()
        self.closed = 0
        """Shards that were served, and no longer are."""

    def __len__(self) -> int:
        return self._counts[ServingState.SERVING]

    def __iter__(self) -> Iterator[ServedShard]:
        return iter([shard for shards in self._by_topic.values() for shard in shards])

    def get(self, shard_id: int) -> ServedShard | None:
        row = self._rows.get(shard_id)
        return None if row is None else row.shard

    def of_topic(self, topic: str) -> list[ServedShard]:
        return list(self._by_topic.get(topic, ()))

    def state(self, shard_id: int) -> ServingState | None:
        row = self._rows.get(shard_id)
        return None if row is None else row.state

    def is_busy(self, shard_id: int) -> bool:
        """It is being opened, closed or deleted."""
        return self.task(shard_id) is not None

    def is_closed(self, shard_id: int) -> bool:
        """It is neither open here nor busy."""
        return self.state(shard_id) in (None, ServingState.IDLE)

    @property
    def idle(self) -> list[int]:
        return [shard_id for shard_id, row in self._rows.items() if row.state is ServingState.IDLE]

    @property
    def idle_count(self) -> int:
        return self._counts[ServingState.IDLE]

    def due(self, now_us: int) -> Iterator[int]:
        """Idle shards whose `revisit_us` has come."""
        return (s for s, row in self._rows.items() if row.state is ServingState.IDLE and row.revisit_us <= now_us)

    def waking(self, now_us: int) -> list[int]:
        """Idle shards whose `wakes_at_us` has come."""
        return [
            shard_id
            for shard_id, row in self._rows.items()
            if row.state is ServingState.IDLE and 0 < row.wakes_at_us <= now_us
        ]

    def unused_epoch(self, shard_id: int) -> int:
        row = self._rows.get(shard_id)
        return 0 if row is None else row.unused_epoch

    # --- waiting ---

    def task(self, shard_id: int) -> asyncio.Task[None] | None:
        """What is under way with the shard, if it is busy."""
        row = self._rows.get(shard_id)
        return None if row is None else row.task

    def tasks(self, state: ServingState | None = None) -> set[asyncio.Task[None]]:
        """Tasks of all busy shards, or of those in this state."""
        return {row.task for row in self._rows.values() if row.task is not None and state in (None, row.state)}

    async def wait_while_busy(self, shard_id: int) -> None:
        while (task := self.task(shard_id)) is not None:
            await asyncio.wait({task})

    # --- transitions ---

    def begin(self, shard_id: int, state: ServingState, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        """Makes the shard busy with this work. If the work makes no transition, the shard has no row afterwards."""
        self._check(shard_id, state)
        task = asyncio.create_task(work, name=f"{state.name.lower()} shard {shard_id}")
        row = self._become(shard_id, ShardRow(state, task=task))
        task.add_done_callback(lambda done: self._ended(shard_id, row, done))
        return task

    def _ended(self, shard_id: int, row: ShardRow, task: asyncio.Task[None]) -> None:
        if self._rows.get(shard_id) is row:
            self._remove(shard_id)
        if not task.cancelled():
            task.exception()  # The callers that wait get it. There may be none left.

    def become_served(self, shard: ServedShard) -> None:
        self._become(shard.shard_id, ShardRow(ServingState.SERVING, shard=shard))
        self._by_topic.setdefault(shard.topic, {})[shard] = None

    def become_idle(
        self,
        shard_id: int,
        revisit_us: int,
        unused_epoch: int,
        wakes_at_us: int = 0,
        keeping: RetentionRules = DEFAULT_RULES,
    ) -> None:
        idle = ShardRow(
            ServingState.IDLE,
            revisit_us=revisit_us,
            keeping=keeping,
            unused_epoch=unused_epoch,
            wakes_at_us=wakes_at_us,
        )
        self._become(shard_id, idle)

    def revisit(self, shards: Iterable[int] | None = None, keeping: RetentionRules | None = None) -> None:
        """These idle shards, or all with messages, may have something to trim at once.

        `keeping`: the rules that apply now. Shards that were closed under the same ones are left out.
        """
        for shard_id in self.idle if shards is None else shards:
            row = self._rows.get(shard_id)
            if row is None or row.state is not ServingState.IDLE or row.keeping == keeping:
                continue
            if shards is not None or row.revisit_us < NEVER_US:
                self._rows[shard_id] = replace(row, revisit_us=0)

    def remove(self, shard: ServedShard) -> bool:
        """False if it was not served."""
        if self.get(shard.shard_id) is not shard:
            return False
        self._remove(shard.shard_id)
        return True

    def forget_idle(self, shards: Iterable[int] | None = None) -> None:
        """These idle shards, or all, may have another owner."""
        for shard_id in self.idle if shards is None else shards:
            if self.state(shard_id) is ServingState.IDLE:
                self._remove(shard_id)

    def _become(self, shard_id: int, row: ShardRow) -> ShardRow:
        self._check(shard_id, row.state)
        if shard_id in self._rows:
            self._remove(shard_id)
        self._rows[shard_id] = row
        self._counts[row.state] += 1
        return row

    def check(self) -> None:
        """Asserts what must hold between any two events."""
        states = Counter(row.state for row in self._rows.values())
        assert states == +self._counts
        assert {shard.shard_id for shard in self} == {s for s, row in self._rows.items() if row.shard is not None}
        for row in self._rows.values():
            assert (row.task is not None) == (row.state in BUSY)
            assert (row.shard is not None) == (row.state is ServingState.SERVING)

    def _check(self, shard_id: int, state: ServingState) -> None:
        before = self.state(shard_id)
        assert state in TRANSITIONS[before], f"shard {shard_id}: no transition from {before} to {state}"

    def _remove(self, shard_id: int) -> None:
        row = self._rows.pop(shard_id)
        self._counts[row.state] -= 1
        if row.shard is not None:
            self.closed += 1
            others = self._by_topic[row.shard.topic]
            del others[row.shard]
            if not others:
                del self._by_topic[row.shard.topic]
