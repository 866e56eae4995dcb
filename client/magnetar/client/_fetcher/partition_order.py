"""Orders the values that one key has in several partitions, so that every table view has the same last value.

Producers can send a key to different partitions, and a reader receives the partitions in any order. Within a partition,
the later message wins. Between partitions, the message that was first published later wins. After a failover, a
later message can have an earlier time. It then takes the time of the one that it replaces, or the result would depend
on the order in which the partitions are read.

Pure: this module does no I/O.
"""

from collections import OrderedDict
from collections.abc import Iterable, Iterator

from magnetar.client._fetcher.table_fetcher import OVERTAKEN
from magnetar.client.errors import InvalidArgument
from magnetar.client.message import Message

DELETIONS_KEPT = 100_000
"""The number of deletions that a loaded view remembers."""

_Stamp = tuple[int, int]
"""The time at which a message was first published, and its shard."""


class PartitionOrder:
    """Remembers where and when each key was last changed."""

    def __init__(self) -> None:
        self._values: dict[str | bytes, _Stamp] = {}
        self._deletions: OrderedDict[str | bytes, _Stamp] = OrderedDict()
        self._forgotten_us = -1

    def newest(self, messages: Iterable[Message]) -> Iterator[Message]:
        """Yields the messages that nothing in another partition has superseded.

        Raises InvalidArgument with OVERTAKEN if a forgotten deletion may supersede a message.
        """
        batch, stamp = None, (0, 0)
        for message in messages:
            if (key := message.key) is None:
                continue
            if message.batch is not batch:
                batch = message.batch
                stamp = batch._first_published_us, batch.shard
            known = self._values.get(key) or self._deletions.get(key)
            if known is None and stamp[0] < self._forgotten_us:
                raise InvalidArgument(f"a partition was read too long after the others: {OVERTAKEN}")
            if known is None or known[1] == stamp[1] or known < stamp:
                self._values.pop(key, None)
                self._deletions.pop(key, None)
                (self._deletions if message.deleted else self._values)[key] = max(stamp, known or stamp)
                yield message

    def forget_deletions(self) -> None:
        """Limits the memory of a view that has caught up with all partitions."""
        while len(self._deletions) > DELETIONS_KEPT:
            self._forgotten_us = max(self._forgotten_us, self._deletions.popitem(last=False)[1][0])
