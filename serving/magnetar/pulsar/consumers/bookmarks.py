"""Stores the position of a reader whose client does not know it, so that the reader skips nothing when it reconnects.

A client that has received no message since it started at the end, or since it sought a time, repeats its original
request when it reconnects. The shard's producer table therefore has a *bookmark*, which retains no messages:

1. A bookmark belongs to the reader's names, its id and the start in its request. A client that returns with another
   start knows its position, and finds no bookmark.
2. A client may change the start in its request because of a seek. A seek therefore leaves a bookmark for any start,
   which the reader's next request takes over.
3. A bookmark is durable before the client gets its response. It is removed when the reader closes, or an hour after
   its connection has ended.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from hashlib import blake2b
from weakref import WeakValueDictionary

from magnetar.shard.producers.dedup import NO_SEQUENCE, PRODUCER_ID_BYTES
from magnetar.shard.shard import ServedShard
from magnetar.shard.work import ShardWork
from magnetar.wire.pulsar import commands_pb2 as pb

STORE_S = 5.0
"""How long a reader waits for its bookmark. It can still read while the shard cannot write."""


class _Holders(ShardWork):
    """The newest request for each bookmark. A reader's former connection may end after the reader has returned."""

    def __init__(self) -> None:
        self.by_id = WeakValueDictionary[bytes, "Bookmark"]()


class Bookmark:
    """The bookmark of one request for a reader. `offset` is None unless the reader has one."""

    def __init__(self, shard: ServedShard, request: pb.Subscribe, now_us: Callable[[], int]) -> None:
        self._shard, self._now_us = shard, now_us
        reader, start = (request.subscription, request.consumer_name, request.consumer_id), request.start_id
        self._of_seek = _note_id(reader)
        self._of_start = _note_id((reader, start.ledger, start.entry, start.batch_index, request.from_earliest))
        found = map(shard.producers.last_pushed, (self._of_seek, self._of_start))
        self.offset = next((offset for offset in found if offset != NO_SEQUENCE), None)
        if (holders := shard.work.find(_Holders)) is None:
            shard.work.attach(holders := _Holders())
        if (former := holders.by_id.get(self._of_start)) is not None:
            former.offset = None
        holders.by_id[self._of_start] = self

    async def store(self, offset: int) -> None:
        """Holds the bookmark at the offset at which the reader starts. Raises LogReleased."""
        self.offset = offset
        await self._replace(self._of_seek, self._of_start, offset)

    async def store_seek(self, offset: int) -> None:
        """Follows rule 2. Raises LogReleased."""
        self.offset = None
        await self._replace(self._of_start, self._of_seek, offset)

    def advance(self, offset: int) -> None:
        """Follows the acknowledgements, for clients that never send another start. A crash may undo this."""
        if self.offset is not None:
            self.offset = offset
            self._note(self._of_start, offset, is_held=True)

    def release(self) -> None:
        """Starts the hour within which the reader may return."""
        if self.offset is not None:
            self._note(self._of_start, self.offset)

    async def remove(self) -> None:
        """Removes the bookmark durably, or a later reader with the same names would find it. Raises LogReleased."""
        if self.offset is not None:
            self.offset = None
            await self._replace(self._of_seek, self._of_start, NO_SEQUENCE)

    async def _replace(self, old_id: bytes, new_id: bytes, offset: int) -> None:
        self._note(old_id, NO_SEQUENCE)
        self._note(new_id, offset)
        with suppress(TimeoutError):
            async with asyncio.timeout(STORE_S):
                await self._shard.log.store_producers()

    def _note(self, note_id: bytes, offset: int, *, is_held: bool = False) -> None:
        self._shard.producers.note(note_id, offset, self._now_us(), is_held=is_held)


def _note_id(identity: object) -> bytes:
    return blake2b(repr(identity).encode(), digest_size=PRODUCER_ID_BYTES, person=b"magnetar-reader").digest()
