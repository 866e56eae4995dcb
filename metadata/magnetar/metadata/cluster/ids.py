"""Allocates ids that are unique in the cluster. They are reserved from the metadata store in blocks."""

import asyncio
import random
from collections.abc import Awaitable, Callable

from magnetar.metadata.model.codec import decode_counter, encode_counter
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import MetadataStore, MetadataUnavailable, Put, unchanged
from magnetar.runtime.backoff import ExponentialBackoff

BLOCK_SIZE = 100
FIRST_ID = 1
"""The lowest id; 0 means "none" in the records."""


class IdBlocks:
    """Returns each id once, from blocks that are reserved by compare-and-set.

    A block whose transaction has an unknown outcome is never used: ids may be skipped, but are never repeated.

    Attributes:
        lowest: For some counters, a function that returns the lowest id that may be used now.
    """

    def __init__(
        self,
        store: MetadataStore,
        keyspace: Keyspace,
        *,
        rng: random.Random | None = None,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
    ) -> None:
        self._store = store
        self._keyspace = keyspace
        self._rng = rng or random.Random()
        self._sleep = sleep
        self.lowest: dict[str, Callable[[], Awaitable[int]]] = {}
        self._blocks: dict[str, range] = {}
        self._reserves: dict[str, range] = {}
        self._locks: dict[str, asyncio.Lock] = {}

    async def next_id(self, counter: str, *, at_least: int = FIRST_ID) -> int:
        """Returns the counter's next id that is >= `at_least`. Waits, cancellably, while the store is unavailable."""
        if counter in self.lowest:
            at_least = max(at_least, await self.lowest[counter]())
        async with self._locks.setdefault(counter, asyncio.Lock()):
            block = self._blocks.get(counter, range(0))
            block = range(max(block.start, at_least), block.stop)
            if not block:
                block = self._reserves.pop(counter, range(0))
                block = range(max(block.start, at_least), block.stop)
            if not block:
                block = await self._take_block(counter, at_least, BLOCK_SIZE)
            self._blocks[counter] = block[1:]
            return block[0]

    async def reserve(self, counter: str, count: int) -> None:
        """Makes sure that `next_id` can return `count` more ids without the store. Waits while it is unavailable."""
        if counter not in self._reserves and len(self._blocks.get(counter, ())) < count:
            self._reserves[counter] = await self._take_block(counter, FIRST_ID, 2 * count)

    async def _take_block(self, counter: str, at_least: int, size: int) -> range:
        key = self._keyspace.counter(counter)
        backoff = ExponentialBackoff(self._rng.random)
        while True:
            try:
                found = await self._store.get(key)
                start = max(FIRST_ID if found is None else decode_counter(found.value), at_least)
                result = await self._store.txn(
                    [unchanged(key, 0 if found is None else found.mod_revision)],
                    [Put(key, encode_counter(start + size))],
                )
                if result.succeeded:
                    return range(start, start + size)
            except MetadataUnavailable:
                pass
            await self._sleep(backoff.next_s())
