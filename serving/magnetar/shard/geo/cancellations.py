"""Keeps a cancelled message from being published in either cluster.

A cancellation is an acknowledgement in a schedule topic, and so is the publication of a message that is due. Unlike
other acknowledgements, these are *final*, whichever cluster made them and in whichever term:

1. The primary applies the reports of the standby too, and no cluster ever replaces the cursor of a schedule topic.
2. A link leaves out the acknowledged messages. The peer could otherwise publish one before the report arrives.
3. While the link works, a cancellation is confirmed after the peer has stored it.
4. A scheduler asks the peer for the term before it starts, because its cluster may have missed a failover. If
   replication ends, only the primary publishes the messages that both clusters have (`broker/topics/schedules.py`).

Pure: this module does no I/O.
"""

from collections.abc import Iterable, Iterator

from magnetar.managed_log.cursors.cursor import Cursor
from magnetar.metadata.model.records import TopicPurpose, TopicRecord
from magnetar.shard.geo.pieces import Outgoing
from magnetar.wire import selection

SHARE_S = 2.0
"""How long a cancellation waits for the peer."""


def are_final(topic: TopicRecord) -> bool:
    """Returns whether the rules of this module apply to the topic's acknowledgements."""
    return topic.purpose is TopicPurpose.SCHEDULE


def has_acknowledged(cursor: Cursor, one: Outgoing) -> bool:
    first, end = one.stored.first_offset, one.stored.end_offset
    return first < cursor.floor or cursor.acked.range_cardinality(first, end) > 0


def still_waiting(batches: Iterable[Outgoing], cursor: Cursor, first_offset: int) -> Iterator[Outgoing]:
    """Yields the batches without the acknowledged messages. Batches below `first_offset` stay whole."""
    for one in batches:
        stored = one.stored
        if stored.first_offset < first_offset or not has_acknowledged(cursor, one):
            yield one
        elif waiting := [at for at in range(stored.count) if not cursor.is_acked(stored.first_offset + at)]:
            yield one._replace(stored=stored._replace(present=selection.from_indices(stored.count, waiting)))
