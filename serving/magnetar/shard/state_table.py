"""A key-value table of bytes stored in a shard's log. The shard's owner updates it, and the next owner recovers it.

1. Each change is a message with the key and a payload of one marker byte followed by the value. A payload without the
   marker byte deletes the key.
2. A value appears in `table` only once it is durable, so readers never see a value that a new owner would not find.
3. A full table accepts no new keys. Existing keys can still be updated using reserve capacity, so a client that fills
   the table does not keep other clients from updating their keys.
4. When the log grows to several times the size of the table, every value is written again. The earlier messages are
   then acknowledged in the topic's only subscription, and trimming frees them.
"""

import asyncio
import os
from collections import Counter, deque
from collections.abc import Callable, Mapping
from contextlib import suppress

import structlog

from magnetar.catalog.errors import RETRY_AFTER_MS, rpc_error_of
from magnetar.catalog.internal_topics import TABLE_SUBSCRIPTION
from magnetar.managed_log.errors import LogReleased
from magnetar.node.rpc import RpcError, unavailable
from magnetar.shard.producers.dedup import LastStored
from magnetar.shard.shard import ServedShard
from magnetar.v1 import common_pb2
from magnetar.wire.batch import PRODUCER_ID_SIZE, Columns, decode_batch, encode_batch, parse_header

TABLE_BYTES_MAX = 256 << 20
KEYS_MAX = 500_000
"""Maximum number of keys. For small keys and values, object overhead takes more memory than the data."""

RESERVE_BYTES = 64 << 20
"""Extra capacity that lets the values of existing keys grow when the table is full."""

CHANGE_BYTES_MAX = 6 << 20
"""Maximum size of one change. A larger message would not fit into an entry and would block the log forever."""

WAITING_MAX = 10_000
WAITING_BYTES_MAX = 16 << 20
"""Maximum bytes of changes being stored.

While bookies do not respond, clients resend their changes every few seconds, and the copies would pile up without this
limit.
"""

KEY_OVERHEAD_BYTES = 32
"""Upper bound on the bytes that each value adds to a message beyond its own size."""

REWRITE_FACTOR = 4
"""The log is rewritten when it exceeds this multiple of the table's size."""

REWRITE_BYTES_MIN = 4 << 20
REWRITE_CHUNK_BYTES = 256 << 10
"""Bytes rewritten at a time, kept small so that other changes wait only briefly."""

_VALUE = b"\1"

log = structlog.get_logger("magnetar.kafka")


def changes_in(batch: bytes) -> dict[bytes, bytes | None]:
    """Returns the changes in a batch of the log, one for each of its offsets. Raises MalformedBatch."""
    columns = decode_batch(batch)
    return {
        key: payload[1:] if payload else None
        for key, payload in zip(columns.keys or (), columns.payloads, strict=False)
        if key is not None
    }


class StateLog:
    """A key-value table backed by a shard's log. It acts as a producer on the shard while changes are being stored.

    Args:
        rewrite_bytes_min: The log size below which the log is not rewritten.
    """

    is_scheduler = False
    epoch = 0

    def __init__(
        self, shard: ServedShard, next_opening: Callable[[], int], *, rewrite_bytes_min: int = REWRITE_BYTES_MIN
    ) -> None:
        self.table: dict[bytes, bytes] = {}
        self.shard = shard
        self.producer_id = os.urandom(PRODUCER_ID_SIZE)
        self.opening = 0
        self._next_opening = next_opening
        self._rewrite_bytes_min = rewrite_bytes_min
        self._last = -1
        """The sequence number of the last change."""
        self._waiting: deque[tuple[Mapping[bytes, bytes | None], asyncio.Future[None]]] = deque()
        self.changing: Counter[bytes] = Counter()
        """For each key, the number of its changes that are not durable yet."""
        self._refused: RpcError | None = None
        self._table_bytes = 0
        self._log_bytes = 0
        self._rewriting = self._has_warned = False

    async def load(self) -> None:
        """Reads the table from the log. Raises LogError, MalformedBatch."""
        shard_log = self.shard.log
        cursor = shard_log.cursors[TABLE_SUBSCRIPTION]
        offset = max(cursor.floor, shard_log.start_offset)
        while entries := await shard_log.read(offset):
            for entry in entries:
                if not entry.batches:
                    log.warning(
                        "state table changes could not be stored", shard=self.shard.shard_id, offset=entry.first_offset
                    )
                for batch in entry.batches:
                    self._replay(bytes(batch.batch))
            offset = entries[-1].end_offset
            await asyncio.sleep(0)  # Let other tasks run, because a read from the cache does not suspend.

    def _replay(self, batch: bytes) -> None:
        self._log_bytes += len(batch)
        self._apply(changes_in(batch))

    def put(self, changes: Mapping[bytes, bytes | None], *, even_if_full: bool = False) -> asyncio.Future[None]:
        """Writes the given values and deletes the keys whose value is None.

        Args:
            even_if_full: Whether a full table accepts new keys too. The changes must then not make the table larger.

        Returns:
            A future that completes when `table` reflects the changes. If the future fails with RpcError, the next owner
            may or may not find the changes.

        Raises:
            RpcError: The changes were rejected.
        """
        if not even_if_full and self._is_full_for(changes):
            if not self._has_warned:
                self._has_warned = True
                log.warning(
                    "state table is full and rejects new entries", shard=self.shard.shard_id, keys=len(self.table)
                )
            raise unavailable(
                f"the shard's state table is full: delete unused entries (shard=`{self.shard.shard_id}`)",
                retry_after_ms=RETRY_AFTER_MS,
            )
        if len(self._waiting) >= WAITING_MAX or self.shard.pending.used_bytes >= WAITING_BYTES_MAX:
            raise unavailable(
                f"earlier changes to the state table are not stored yet: try again (shard=`{self.shard.shard_id}`)",
                retry_after_ms=RETRY_AFTER_MS,
            )
        size_bytes = sum(len(key) + len(value or b"") + KEY_OVERHEAD_BYTES for key, value in changes.items())
        if size_bytes > CHANGE_BYTES_MAX:
            raise RpcError(
                common_pb2.ERROR_REASON_MESSAGE_TOO_LARGE,
                f"the change to the state table is too large: split it into smaller changes (bytes=`{size_bytes}` "
                f"max=`{CHANGE_BYTES_MAX}`)",
            )
        return self._put(changes)

    def _is_full_for(self, changes: Mapping[bytes, bytes | None]) -> bool:
        if self._table_bytes <= TABLE_BYTES_MAX and len(self.table) < KEYS_MAX:
            self._has_warned = False
            return False
        grows, has_new = 0, False
        for key, value in changes.items():
            before = self.table.get(key)
            has_new |= value is not None and before is None
            grows += len(value or b"") - len(before or b"")
        return has_new or (grows > 0 and self._table_bytes > TABLE_BYTES_MAX + RESERVE_BYTES)

    def _put(self, changes: Mapping[bytes, bytes | None]) -> asyncio.Future[None]:
        if self._refused is not None:
            raise self._refused
        if not self._waiting:
            self.opening = self._next_opening()
            self.shard.open_producer(self)
        self._push(changes)
        stored: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append((changes, stored))
        self.changing.update(changes.keys())
        return stored

    def _push(self, changes: Mapping[bytes, bytes | None]) -> None:
        payloads = [b"" if value is None else _VALUE + value for value in changes.values()]
        last = self._last + len(changes)
        batch = encode_batch(
            Columns(payloads, list(changes)),
            producer_id=self.producer_id,
            epoch=self.epoch,
            previous=self._last,
            last=last,
            slot=self.shard.first_slot,
        )
        try:
            self.shard.push(self, parse_header(batch, check=False), batch)
        except LogReleased as released:
            raise rpc_error_of(released) or released from None
        self._last = last

    def _apply(self, changes: Mapping[bytes, bytes | None]) -> None:
        for key, value in changes.items():
            before = self.table.pop(key, None)
            if before is not None:
                self._table_bytes -= len(key) + len(before)
            if value is not None:
                self.table[key] = value
                self._table_bytes += len(key) + len(value)

    # --- called by the shard ---

    def opened(self, stored: LastStored) -> None:
        """Called immediately on opening, because this producer has no batches in flight when it opens."""
        self._last = stored.sequence

    def stored(self, first_sequence: int, last_sequence: int, first_offset: int, size_bytes: int) -> None:
        changes, stored = self._waiting.popleft()
        self.changing.subtract(changes.keys())
        for key in changes:
            if not self.changing[key]:
                del self.changing[key]
        self._apply(changes)
        self._log_bytes += size_bytes
        if not stored.done():
            stored.set_result(None)
        if not self._waiting:
            self.shard.close_producer(self)
        needed = max(self._rewrite_bytes_min, REWRITE_FACTOR * self._table_bytes)
        if self._log_bytes > needed and not self._rewriting:
            self._rewriting, self._log_bytes = True, 0
            # The rewrite treats this change as its starting offset. Everything below that offset is already in `table`,
            # because all changes that are still in flight have higher offsets.
            asyncio.get_running_loop().call_soon(self._rewrite, list(self.table), first_offset)

    def pause(self) -> None:
        """Does nothing, because the shards of this topic are never split or merged."""

    def fail(self, refused: RpcError) -> None:
        self._refused = refused

    def end(self, refused: RpcError) -> None:
        self._refused = refused
        waiting, self._waiting = self._waiting, deque()
        for _, stored in waiting:
            if not stored.done():
                stored.set_exception(refused)
                stored.exception()  # Mark the exception as retrieved, because the caller may no longer be waiting.

    # --- rewriting ---

    def _rewrite(self, keys: list[bytes], begin: int) -> None:
        """Rewrites the values of the next chunk of `keys`. After the last chunk, the log before `begin` is not needed.

        A key with a change in flight is skipped. That change is written after `begin` anyway, and rewriting the old
        value would overwrite the change. The log before `begin` is kept until that change is stored, because until then
        it holds the key's only durable value.
        """
        chunk: dict[bytes, bytes | None] = {}
        size_bytes, skips = 0, False
        while keys and size_bytes < REWRITE_CHUNK_BYTES:
            key = keys.pop()
            value = self.table.get(key)
            if key in self.changing:
                skips = True
            elif value is not None:
                chunk[key] = value
                size_bytes += len(key) + len(value)
        with suppress(RpcError, LogReleased):  # The next owner rewrites the log.
            if chunk:
                self._put(chunk).add_done_callback(lambda stored: self._rewritten(stored, keys, begin))
            elif skips:
                self._waiting[-1][1].add_done_callback(lambda stored: self._rewritten(stored, keys, begin))
            else:
                self.shard.log.ack(TABLE_SUBSCRIPTION, floor=begin)
                self._rewriting = False

    def _rewritten(self, stored: asyncio.Future[None], keys: list[bytes], begin: int) -> None:
        if not stored.cancelled() and stored.exception() is None:
            self._rewrite(keys, begin)
