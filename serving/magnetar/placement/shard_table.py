"""The state machine of a broker's shards. Each shard has one row and is in one state at a time.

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

A shard has no row if it has another owner or no owner, or if this broker has not read its record yet.

Invariants:

1. A shard that is OPENING, CLOSING or DELETING has exactly one task. The shard leaves that state only through that
   task, or when the task finishes.
2. Nothing is awaited between checking a state and making the transition.
3. The table queues nothing. A caller that needs a different state waits for the task and then checks again.
4. IDLE is a hint. If another broker owns the shard by now, the next claim is rejected.

Interleavings:

- A request during CLOSING waits until the log is closed, and then opens the shard with an ordinary claim. If closing
  failed, this claim recovers what is left. If there are several requests, the first opens the shard and the others wait
  for the same task.
- A deletion during OPENING or CLOSING waits for the task to finish. If a request opens the shard first, the deletion
  waits for that too, and then deletes the open shard.
- Cancelling a waiting caller changes nothing: the task continues for the other callers.
- An idle shard is CLOSING while it is handed off. A request waits for the transaction, and its claim is then rejected
  with the new owner's address.
- A task's completion may be noticed only after the next transition, for example when closing makes the shard IDLE and a
  request immediately opens it. Each transition therefore creates a new row, and a finished task removes only its own
  row.
"""

import asyncio
from collections import Counter
from collections.abc import Coroutine, Iterable, Iterator
from dataclasses import dataclass, replace
from enum import Enum

from magnetar.managed_log.segments.retention import DEFAULT_RULES, RetentionRules
from magnetar.shard.shard import ServedShard


class ServingState(Enum):
    OPENING = 1
    """The shard is being claimed and its log is being opened. Requests wait for it."""
    SERVING = 2
    """The shard's log is open. A shard stays in this state during a hand-off, and redirects its clients itself."""
    CLOSING = 3
    """The shard's log is being closed, or the closed shard is being handed off."""
    IDLE = 4
    """This broker owns the shard and all its ledgers are closed. Only its row is kept in memory."""
    DELETING = 5
    """The shard is being deleted with all its ledgers. Requests are rejected."""


TRANSITIONS: dict[ServingState | None, set[ServingState]] = {
    None: {ServingState.OPENING, ServingState.CLOSING, ServingState.IDLE, ServingState.DELETING},
    ServingState.OPENING: {ServingState.SERVING},
    ServingState.SERVING: {ServingState.CLOSING, ServingState.DELETING},
    ServingState.CLOSING: {ServingState.IDLE},
    ServingState.IDLE: {ServingState.OPENING, ServingState.CLOSING, ServingState.IDLE, ServingState.DELETING},
    ServingState.DELETING: set(),
}
"""The allowed transitions, where None means no row. A shard can lose its row in any state."""

NEVER_US = 1 << 63

BUSY = frozenset({ServingState.OPENING, ServingState.CLOSING, ServingState.DELETING})


@dataclass(frozen=True, slots=True, eq=False)
class ShardRow:
    """The state of one shard.

    Attributes:
        task: In OPENING, CLOSING and DELETING, the task in progress.
        shard: In SERVING, the served shard.
        revisit_us: In IDLE, when to open the shard because there may be something to trim. NEVER_US if it has no
            messages.
        keeping: In IDLE, the retention rules from which `revisit_us` was computed.
        wakes_at_us: In IDLE, when to open the shard because a scheduled message is due soon after. 0 means never.
        unused_epoch: In IDLE, the epoch in which this broker closed the shard as unused. 0 if the shard came from
            another broker, where it may have been in use.
    """

    state: ServingState
    task: asyncio.Task[None] | None = None
    shard: ServedShard | None = None
    revisit_us: int = 0
    keeping: RetentionRules = DEFAULT_RULES
    wakes_at_us: int = 0
    unused_epoch: int = 0


class ShardTable:
    """Holds the row of each shard and enforces the transitions. `len` and iteration cover only SERVING shards."""

    def __init__(self) -> None:
        self._rows: dict[int, ShardRow] = {}
        self._by_topic: dict[str, dict[ServedShard, None]] = {}
        self._counts = Counter[ServingState]()
        self._first_revisit_us = self._first_wake_us = NEVER_US
        """Lower bounds for these times in all idle rows. Until then, the rows need not be searched."""
        self.closed = 0
        """The number of shards that were served and no longer are."""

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
        """Returns whether the shard is being opened, closed or deleted."""
        return self.task(shard_id) is not None

    def is_closed(self, shard_id: int) -> bool:
        """Returns whether the shard is neither open here nor busy."""
        return self.state(shard_id) in (None, ServingState.IDLE)

    @property
    def idle(self) -> list[int]:
        return [shard_id for shard_id, row in self._rows.items() if row.state is ServingState.IDLE]

    @property
    def idle_count(self) -> int:
        return self._counts[ServingState.IDLE]

    @property
    def opening_count(self) -> int:
        return self._counts[ServingState.OPENING]

    def due(self, now_us: int) -> list[int]:
        """Returns the idle shards whose `revisit_us` has passed."""
        if now_us < self._first_revisit_us:
            return []
        idle = ServingState.IDLE
        times = {shard_id: row.revisit_us for shard_id, row in self._rows.items() if row.state is idle}
        self._first_revisit_us = min(times.values(), default=NEVER_US)
        return [shard_id for shard_id, time_us in times.items() if time_us <= now_us]

    def waking(self, now_us: int) -> list[int]:
        """Returns the idle shards whose `wakes_at_us` has passed."""
        if now_us < self._first_wake_us:
            return []
        times = {shard_id: row.wakes_at_us for shard_id, row in self._rows.items() if row.wakes_at_us > 0}
        self._first_wake_us = min(times.values(), default=NEVER_US)
        return [shard_id for shard_id, time_us in times.items() if time_us <= now_us]

    def unused_epoch(self, shard_id: int) -> int:
        row = self._rows.get(shard_id)
        return 0 if row is None else row.unused_epoch

    # --- waiting ---

    def task(self, shard_id: int) -> asyncio.Task[None] | None:
        """Returns the shard's task if the shard is busy, otherwise None."""
        row = self._rows.get(shard_id)
        return None if row is None else row.task

    def tasks(self, state: ServingState | None = None) -> set[asyncio.Task[None]]:
        """Returns the tasks of all busy shards, or only of the shards in the given state."""
        return {row.task for row in self._rows.values() if row.task is not None and state in (None, row.state)}

    async def wait_while_busy(self, shard_id: int) -> None:
        while (task := self.task(shard_id)) is not None:
            await asyncio.wait({task})

    # --- transitions ---

    def begin(self, shard_id: int, state: ServingState, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        """Puts the shard in `state` and starts `work`. The row is removed if the work finishes without a transition."""
        self._check(shard_id, state)
        task = asyncio.create_task(work, name=f"{state.name.lower()} shard {shard_id}")
        row = self._become(shard_id, ShardRow(state, task=task))
        task.add_done_callback(lambda done: self._ended(shard_id, row, done))
        return task

    def _ended(self, shard_id: int, row: ShardRow, task: asyncio.Task[None]) -> None:
        if self._rows.get(shard_id) is row:
            self._remove(shard_id)
        if not task.cancelled():
            task.exception()  # Mark the exception as retrieved, since there may be no waiting caller left.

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
        self._first_revisit_us = min(self._first_revisit_us, revisit_us)
        self._first_wake_us = min(self._first_wake_us, wakes_at_us or NEVER_US)

    def revisit(self, shards: Iterable[int] | None = None, keeping: RetentionRules | None = None) -> None:
        """Makes the given idle shards, or all idle shards with messages, due for trimming immediately.

        Args:
            keeping: The retention rules that now apply. Shards that were closed under the same rules are skipped.
        """
        for shard_id in self.idle if shards is None else shards:
            row = self._rows.get(shard_id)
            if row is None or row.state is not ServingState.IDLE or row.keeping == keeping:
                continue
            if shards is not None or row.revisit_us < NEVER_US:
                self._rows[shard_id] = replace(row, revisit_us=0)
                self._first_revisit_us = 0

    def remove(self, shard: ServedShard) -> bool:
        """Removes the row of a served shard. Returns False if the shard was not served."""
        if self.get(shard.shard_id) is not shard:
            return False
        self._remove(shard.shard_id)
        return True

    def forget_idle(self, shards: Iterable[int] | None = None) -> None:
        """Removes the rows of the given idle shards, or of all idle shards, because their owner may have changed."""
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
        """Asserts the invariants."""
        states = Counter(row.state for row in self._rows.values())
        assert states == +self._counts
        assert {shard.shard_id for shard in self} == {s for s, row in self._rows.items() if row.shard is not None}
        for row in self._rows.values():
            assert (row.task is not None) == (row.state in BUSY)
            assert (row.shard is not None) == (row.state is ServingState.SERVING)
            assert row.state is not ServingState.IDLE or row.revisit_us >= self._first_revisit_us
            assert (row.wakes_at_us or NEVER_US) >= self._first_wake_us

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
