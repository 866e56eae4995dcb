"""Tracks a subscription's progress in the ancestors of a shard. `lineage.py` decides which ancestors block the shard.

Ancestors are the shards from which splits and merges created this shard. Their owners store each subscription's
progress in `Drained` records. The task runs while consumers are attached, and follows these rules:

1. The task reads the ancestors' records and subscribes to their changes. Changes are still applied after the last
   consumer has detached. Otherwise, if the subscription were rewound in the meantime, the next consumer would receive
   newer messages before older ones.
2. While the shard is holding back messages, the task asks the ancestors' owners to check their progress, immediately
   and then every ASK_S. The request also makes an owner reopen an ancestor that it had closed as idle. A missed change
   therefore delays messages but never blocks them permanently.
3. The task does not repeat a read or query that another shard on this broker made within the last half of ASK_S. This
   matters because a subscription that is far behind has hundreds of shards waiting for the same ancestors.
4. If a record says that only some slots remain, the task reads that record itself before trusting it, even if other
   shards have already read it. Their copy may predate a seek that the watch has not reported yet.
5. An ancestor whose state is unknown blocks the shard, so key order does not depend on the metadata store responding.
"""

import asyncio
from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress

import structlog

from magnetar.catalog.drained_records import AncestorState, FollowedSubscription
from magnetar.catalog.errors import rpc_error_of
from magnetar.catalog.topics import TopicCatalog
from magnetar.managed_log.log import ManagedLog
from magnetar.metadata.model.records import Drained, SubscriptionRecord, TopicRecord
from magnetar.shard.dispatch.dispatcher import CursorView
from magnetar.shard.subscriptions import lineage

ASK_S = 10.0
RETRY_S = 1.0
"""Delay before retrying when the metadata store does not respond or returns stale data."""

ASKED_MAX = 16
"""Maximum number of owners queried per round.

The owners of further ancestors are queried once the first ancestors are fully consumed.
"""

READ_MAX = 256
"""Maximum number of records read per round. Each round starts with the least recently read records."""

NO_RESPONSE = AncestorState("", 0)

log = structlog.get_logger("magnetar.lineage")


class LineageTask:
    """Tracks which slots of a shard are blocked by its ancestors, for one subscription.

    Args:
        on_blocked: Called with the blocked slots whenever they change. Initially all slots are blocked.
        holds_back: Returns whether consumers are waiting for blocked slots.

    Attributes:
        subscription: The subscription record that the cursor has applied.
        unconsumed: The slots blocked by each ancestor, by ancestor ID, or None if that is not known yet.
        has_read: Whether the task has read the ancestors' records. Until then, they may block the shard needlessly.
        on_read: Called after each round of reads.
    """

    def __init__(
        self,
        topics: TopicCatalog,
        shard_log: ManagedLog,
        subscription: SubscriptionRecord,
        cursor: CursorView,
        on_blocked: Callable[[int], None],
        holds_back: Callable[[], bool],
    ) -> None:
        self.subscription = subscription
        self.unconsumed: dict[int, int] | None = None
        self.has_read = False
        self.on_read: Callable[[], None] = lambda: None
        self._topics = topics
        self._shard_id = shard_log.shard_id
        self._tasks = shard_log.tasks
        self._cursor = cursor
        self._on_blocked = on_blocked
        self._holds_back = holds_back
        self._layout: TopicRecord | None = None
        self._followed = FollowedSubscription(subscription.subscription_id)
        self._blocked = lineage.ALL_SLOTS
        self._read_at: dict[int, int] = {}
        self._reads = 0
        self._woken = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    @property
    def is_blocked(self) -> bool:
        return self.unconsumed != {}

    @property
    def is_following(self) -> bool:
        """Whether the task has been started and receives changes to the records."""
        return self in self._followed.listeners

    def start(self) -> None:
        """Starts or wakes the task. Called when a consumer attaches."""
        if self._task is None:
            self._followed = self._topics.drained.follow(self.subscription.subscription_id, self)
            self._task = self._tasks.keep_running(self._run, "follow parent shards", shard=self._shard_id)
        self._woken.set()

    def stop(self) -> None:
        """Stops the task. Called when no consumer is attached."""
        if self._task is not None:
            self._task.cancel()
            self._task = None

    def end(self) -> None:
        """Stops the task and stops following the records. Called when the subscription is closed."""
        self.stop()
        self._topics.drained.unfollow(self._followed, self)

    def wake(self) -> None:
        """Makes the task reread the records because something has changed."""
        self._woken.set()

    def describe(self, *, some_keys: bool) -> list[str]:
        """Describes in words what blocks the shard, or some of its keys."""
        if self.unconsumed is None:
            return ["waits for the metadata store to show whether the parent shards are fully consumed"]
        what = "some keys wait" if some_keys else "waits"
        return [f"{what} for {self._describe(ancestor)}" for ancestor in list(self.unconsumed)[:ASKED_MAX]]

    def _describe(self, ancestor: int) -> str:
        left = self._followed.responses.get(ancestor, NO_RESPONSE).backlog_messages
        return f"shard {ancestor}" + (f" ({left:,} unacknowledged)" if left else "")

    # --- events ---

    def layout_changed(self, layout: TopicRecord) -> None:
        """Applies a new layout. A layout that predates this shard shows no ancestors, so it is ignored."""
        is_newer = self._layout is None or layout.layout_epoch >= self._layout.layout_epoch
        shards = lineage.members(layout).shards
        if is_newer and self._shard_id in shards:
            self._layout = layout
            self._followed.forget_retired(layout.shards)
            if self.unconsumed is None:
                self.evaluate()
            # Some ancestors have left the layout. A shard never gains ancestors.
            elif not self.unconsumed.keys() <= shards.keys():
                self._become({ancestor: left for ancestor, left in self.unconsumed.items() if ancestor in shards})

    def drained_changed(self, shard_id: int, record: Drained) -> None:
        if self.unconsumed is None or self._layout is None or record.seeks != self._cursor.seeks:
            self.evaluate()
            return
        # Update incrementally: most changes affect one ancestor, and a shard may have hundreds.
        before = self.unconsumed.get(shard_id, 0)
        left = lineage.slots_left(record) & lineage.wanted_slots(self._layout, self._shard_id, self.subscription)
        if left and not before:
            if lineage.is_older(self._layout, shard_id, self._shard_id):
                # If the record's shard is an ancestor, a seek has rewound the subscription in that shard.
                self.evaluate()
        elif left != before:
            slots = {**self.unconsumed, shard_id: left}
            self._become({ancestor: of_it for ancestor, of_it in slots.items() if of_it})

    def evaluate(self) -> None:
        """Recomputes the blocking ancestors from the known layout and records."""
        if self._layout is not None:
            seeks, drained = self._cursor.seeks, self._followed.records
            if not self.has_read:
                partly = [shard_id for shard_id, one in drained.items() if one.except_slots and one.seeks == seeks]
                drained = drained | dict.fromkeys(partly, lineage.left_in(lineage.ALL_SLOTS, seeks))
            self._become(lineage.unconsumed(self._layout, self._shard_id, self.subscription, seeks, drained))

    def _become(self, unconsumed: dict[int, int]) -> None:
        if unconsumed and self.unconsumed == {}:
            # A seek has rewound an ancestor. Query the ancestor's owner, because it may have failed before it completed
            # the seek.
            self._woken.set()
        self.unconsumed = unconsumed
        barred = 0
        for left in unconsumed.values():
            barred |= left
        if barred != self._blocked:
            self._blocked = barred
            self._on_blocked(barred)

    # --- the task ---

    async def _run(self) -> None:
        while True:
            self._woken.clear()
            try:
                pause_s = await self._check()
            except Exception as error:
                if rpc_error_of(error) is None:
                    raise
                pause_s = RETRY_S
            with suppress(TimeoutError):
                async with asyncio.timeout(pause_s):
                    await self._woken.wait()

    async def _check(self) -> float | None:
        """Checks the ancestors. Returns the seconds until the next check, or None to wait for a change."""
        await self._read()
        if self.unconsumed is None:
            return RETRY_S  # The store returned a layout that predates the shard.
        if not self.unconsumed or not self._holds_back():
            return None
        await self._ask_owners(list(self.unconsumed)[:ASKED_MAX])
        await self._read()
        return ASK_S if self.unconsumed else None

    async def _read(self) -> None:
        self.layout_changed(await self._topics.layout_with(self.subscription.topic, self._shard_id))
        without = 0
        for ancestor in sorted(self.unconsumed or (), key=lambda ancestor: self._read_at.get(ancestor, 0))[:READ_MAX]:
            self._reads += 1
            self._read_at[ancestor] = self._reads
            await self._refresh(ancestor)
            record = self._followed.records.get(ancestor)
            without += record is None or record.seeks != self._cursor.seeks
            if without >= ASKED_MAX:
                # Ancestors without a valid record block all their slots. Query their owners before reading more
                # records.
                break
        self.has_read = self.unconsumed is not None
        self.evaluate()
        if self.has_read:
            self.on_read()

    async def _refresh(self, ancestor: int) -> None:
        """Reads the ancestor's record if necessary. Raises MetadataUnavailable."""
        followed = self._followed

        def is_needed() -> bool:
            record = followed.records.get(ancestor)
            if record == Drained(self._cursor.seeks):
                return False
            return (record is not None and not self.has_read) or not self._is_repeated(ancestor)

        if not is_needed():
            return
        async with followed.reading:
            if is_needed():
                stored = await self._topics.drained.read(ancestor, followed.subscription_id)
                if stored is not None:
                    followed.learn(ancestor, stored)
                self._note(ancestor)

    def _is_repeated(self, request: Hashable) -> bool:
        since_s = asyncio.get_running_loop().time() - ASK_S / 2
        return self._followed.requests.is_of_another(request, self._shard_id, since_s)

    def _note(self, request: Hashable) -> None:
        self._followed.requests.note(request, self._shard_id, asyncio.get_running_loop().time())

    async def _ask_owners(self, unconsumed: Sequence[int]) -> None:
        """Queries the ancestors' owners, and passes the first ancestor's active consumer on to the others.

        The parents of a merge may have different active consumers. A consumer may continue in the merged shard only if
        it has read all parents itself, or if all their messages are acknowledged. If two consumers each read one parent
        and leave its last messages unacknowledged, neither condition is ever met. All parents are therefore given to a
        single consumer. All descendants must choose the same consumer, or they would move a parent back and forth
        between consumers.
        """
        first, *others = unconsumed
        consumer = await self._ask(first, "")
        await asyncio.gather(*(self._ask(ancestor, consumer) for ancestor in others))

    async def _ask(self, ancestor: int, consumer: str) -> str:
        """Queries an ancestor's owner. Returns the active consumer, or "" if there is none or no owner responds."""
        subscription, question = self.subscription, (ancestor, consumer, self._cursor.seeks)
        if self._is_repeated(question):
            return self._followed.responses.get(ancestor, NO_RESPONSE).consumer
        self._note(question)
        try:
            state = await self._topics.ask_owner(subscription.topic, ancestor, subscription.name, consumer)
        except Exception as error:
            if rpc_error_of(error) is None:
                raise
            log.info("the owner of a parent shard is not responding", shard=ancestor, problem=str(error))
            state = self._followed.responses.get(ancestor, NO_RESPONSE)._replace(consumer="")
        self._followed.responses[ancestor] = state
        return state.consumer
