"""The cursor of a hidden subscription, which a task of the broker uses in place of a consumer.

A hidden subscription has an ordinary record, so it gets a cursor in every shard and is passed on by splits and merges.
Its name begins with `~`, which no client can use. It appears in no listing, and it never expires.
"""

from collections.abc import Callable, Sequence

from magnetar.catalog.topics import TopicCatalog
from magnetar.managed_log.cursors.redeliveries import Range
from magnetar.managed_log.log import ManagedLog
from magnetar.metadata.model.records import SubscriptionRecord, TopicRecord
from magnetar.runtime.shielding import shield
from magnetar.shard.subscriptions.lineage_task import LineageTask


class HiddenCursor:
    """The cursor of one hidden subscription in one shard. `SubscribedShard.open_hidden` creates instances.

    Args:
        open_cursors: The shard's list of open instances, which this instance is in until it is closed.
        on_unblocked: Called when the subscription has fully consumed the shard's ancestors.
        note_consumed: Records that the subscription has fully consumed the shard, if it is sealed and that is true.
    """

    def __init__(
        self,
        shard_log: ManagedLog,
        topics: TopicCatalog,
        record: SubscriptionRecord,
        open_cursors: list[HiddenCursor],
        on_unblocked: Callable[[], None],
        note_consumed: Callable[[], None],
    ) -> None:
        self.record = record
        self.cursor = shard_log.cursors[record.name]
        self._log = shard_log
        self._open_cursors = open_cursors
        self._on_unblocked = on_unblocked
        self._note_consumed = note_consumed
        self._lineage: LineageTask | None = None
        if shard_log.record.parents:
            self._lineage = LineageTask(topics, shard_log, record, self.cursor, self._blocked, lambda: True)
        open_cursors.append(self)

    @property
    def is_current(self) -> bool:
        """Whether the subscription has been neither deleted nor replaced."""
        return self._log.cursors.get(self.record.name) is self.cursor

    @property
    def is_blocked(self) -> bool:
        """Whether an ancestor may have unacknowledged messages. This changes only after `start` has been called."""
        return self._lineage is not None and self._lineage.is_blocked

    def start(self) -> None:
        """Starts to follow the subscription's progress in the ancestors, unless that has been done."""
        if self._lineage is not None and not self._lineage.is_following:
            self._lineage.start()

    def layout_changed(self, layout: TopicRecord) -> None:
        if self._lineage is not None and self._lineage.is_following:
            self._lineage.layout_changed(layout)

    async def ack(self, floor: int = 0, ranges: Sequence[Range] = ()) -> None:
        """Acknowledges messages, unless the subscription was deleted or replaced. Durable on return.

        Raises LogReleased or InvalidAck.
        """
        if self.is_current:
            durable = self._log.ack(self.record.name, floor=floor, ranges=ranges)
            if self.cursor.floor >= self._log.end_offset:
                self._note_consumed()
            await shield(durable)

    def close(self) -> None:
        if self in self._open_cursors:
            self._open_cursors.remove(self)
        if self._lineage is not None:
            self._lineage.end()

    def _blocked(self, slots: int) -> None:
        if not slots:
            self._on_unblocked()
