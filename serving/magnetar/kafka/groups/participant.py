"""Makes a shard of consumer groups a participant of transactions. `pending_offsets.py` has the rules."""

import asyncio
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial

from magnetar.kafka.groups.codec import SERVED_TIME_KEY, encode_offset, encode_served_time, offset_key, pending_key
from magnetar.kafka.groups.events import GroupOffset
from magnetar.kafka.groups.pending_offsets import PendingKey, PendingOffsets
from magnetar.runtime.shielding import shield
from magnetar.shard.state_table import StateLog

CHANGE_BYTES = 2 << 20
"""The size at which the outcome of a transaction is divided into several changes, so that each fits into the log."""

Ending = dict[PendingKey, GroupOffset | None]
"""Offsets that stop being pending. Each has its value if it is committed, and None if it is dropped."""


class GroupParticipant:
    """Stores the pending offsets of a shard's groups, and commits or drops them.

    Args:
        now_us: Returns the total time for which the shard has been served (see `group_shard.py`).
        on_committed: Called with the group, the shard id and the offset when a committed offset is durable.
        on_changed: Called when `pending` may have become empty, or ceased to be empty.
    """

    def __init__(
        self,
        state: StateLog,
        now_us: Callable[[], int],
        on_committed: Callable[[str, int, GroupOffset], None],
        on_changed: Callable[[], None],
    ) -> None:
        self.topic = state.shard.topic
        self.shard_id = state.shard.shard_id
        self.pending = PendingOffsets()
        self._state = state
        self._now_us = now_us
        self._on_committed = on_committed
        self._on_changed = on_changed

    def write(self, tag: bytes, group: str, offsets: Mapping[int, GroupOffset]) -> asyncio.Future[None]:
        """Makes the offsets pending. The result and the errors are those of `StateLog.put`."""
        time_us = max(self._now_us(), self.pending.latest_us + 1)
        keyed = {PendingKey(tag, group, shard_id): one._replace(time_us=time_us) for shard_id, one in offsets.items()}
        stored = self._state.put({pending_key(key): encode_offset(offset) for key, offset in keyed.items()})
        for key, offset in keyed.items():
            self.pending.add(key, offset)
        self._on_changed()
        return stored

    def unsettled_tags(self) -> Collection[bytes]:
        return () if self._state.shard.released.is_set() else self.pending.tags

    async def settle(self, tag: bytes, committed: bool | None) -> None:
        """Commits or drops the transaction's offsets. The change is durable on return. Raises RpcError.

        The outcome is written even if the transaction has no offsets here, because only a write proves that no other
        broker has taken over the shard and stored offsets of the transaction.
        """
        shard = self._state.shard
        shard.check_served()
        for callback in list(shard.on_settle):
            callback(tag)
        ending: Ending = {}
        for key, offset in self.pending.of_transaction(tag).items():
            if committed:
                ending |= dict.fromkeys(self.pending.older_than(key))
            ending[key] = offset if committed else None
        writes = [self._end(piece, changes) for piece, changes in self._changes(ending)]
        await shield(writes[-1])

    def _changes(self, ending: Ending) -> Iterator[tuple[Ending, dict[bytes, bytes | None]]]:
        """Divides the offsets into one or more pieces, and yields each piece with its change to the state table."""
        piece: Ending = {}
        changes: dict[bytes, bytes | None] = {}
        size_bytes = 0
        for key, offset in ending.items():
            piece[key] = offset
            change: dict[bytes, bytes | None] = {pending_key(key): None}
            if offset is not None:
                change[offset_key(key.group, key.shard_id)] = encode_offset(offset)
            changes |= change
            size_bytes += sum(len(name) + len(value or b"") for name, value in change.items())
            if size_bytes >= CHANGE_BYTES:
                yield piece, changes
                piece, changes, size_bytes = {}, {}, 0
        yield piece, changes or {SERVED_TIME_KEY: encode_served_time(self._now_us())}

    def _end(self, ending: Ending, changes: Mapping[bytes, bytes | None]) -> asyncio.Future[None]:
        # A full table must not block the outcome. The table does not grow, because each new key replaces a pending one.
        stored = self._state.put(changes, even_if_full=True)
        self.pending.end(ending)
        stored.add_done_callback(partial(self._ended, ending))
        return stored

    def _ended(self, ending: Ending, stored: asyncio.Future[None]) -> None:
        if stored.exception() is None:
            for key, offset in ending.items():
                if offset is not None:
                    self._on_committed(key.group, key.shard_id, offset)
            self.pending.ended(ending)
            self._on_changed()
