"""Recognises the scheduled messages that the peer has moved to the end of its schedule.

Only older versions move messages, in order to trim a sparse schedule.

A move stores a copy and then acknowledges the original. If a failover comes between these steps, both are waiting at
the new primary, and a cancellation of the original has to remove the copy too.

Pure: this module does no I/O.
"""

from array import array
from collections.abc import Iterable
from hashlib import blake2b
from itertools import compress

from magnetar.shard.scheduling.scheduled_batch import copy_for
from magnetar.shard.scheduling.scheduler import ScheduledMessage
from magnetar.wire.original_id import original_id_in


class MovedCopies:
    """The moved messages that one shard has received below `end_offset`, in 16 bytes per message."""

    def __init__(self, topic: str, shard_id: int) -> None:
        self.end_offset = 0
        self._topic, self._shard_id = topic, shard_id
        self._offsets, self._digests = array("Q"), array("Q")

    def add(self, messages: Iterable[ScheduledMessage]) -> None:
        """Adds the next waiting messages, in offset order. Ignores those that were added before."""
        for message in (one for one in messages if one.offset >= self.end_offset):
            self.end_offset = message.offset + 1
            if message.is_replicated and original_id_in(message.properties, self._topic):
                self._offsets.append(message.offset)
                self._digests.append(self._digest(message))

    def of(self, message: ScheduledMessage) -> list[int]:
        """Returns the offsets of the message's copies."""
        digest = self._digest(copy_for(message, self._topic, self._topic, self._shard_id))
        return [at for at in compress(self._offsets, map(digest.__eq__, self._digests)) if at != message.offset]

    def _digest(self, copy: ScheduledMessage) -> int:
        """The contents count too, because both clusters may have issued the same id."""
        fields = ascii((original_id_in(copy.properties, self._topic), copy.due_us, copy.key)).encode()
        return int.from_bytes(blake2b(fields + copy.payload, digest_size=8).digest())
