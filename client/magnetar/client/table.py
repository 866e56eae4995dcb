"""The table view, which keeps the last value of each key of a topic in memory.

A view is *loaded* when every open shard has reported that it has delivered everything, and the topic has no newer
shard. It is not enough to read up to where the topic ended when loading began: compaction may remove a value before the
view reaches it, because a message beyond that end supersedes it.

If retention deletes messages, or tombstones expire, before the view has read them, the broker ends the reader. The view
then loads the topic into a new table, and reports the differences as changes.
"""

import asyncio
import logging
from collections import OrderedDict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from types import TracebackType
from typing import Any, NoReturn, Self, TypeAlias
from weakref import WeakSet

from magnetar.client._core.lifetime import Lifetime
from magnetar.client._core.names import full_topic
from magnetar.client._fetcher.partition_order import PartitionOrder
from magnetar.client._fetcher.retention_gaps import RetentionGaps
from magnetar.client._fetcher.table_fetcher import OVERTAKEN, TableFetcher
from magnetar.client._transport.lookup import Layouts
from magnetar.client.consumer import Reader, topic_consumer_of
from magnetar.client.errors import ClusterUnavailable, InvalidArgument, MagnetarError, OperationRefused
from magnetar.client.message import Message, readable_key

TABLE_BYTES_DEFAULT = 256 << 20
ROW_BYTES = 150
"""The approximate memory cost of a row in addition to its key and payload."""

LOADS_MAX = 5
"""The number of loads in a row that may fail because the topic deleted messages faster than they were read."""

RECEIVE_MESSAGES = 5_000
LOAD_POLL_S = 0.02
STALLED_S = 2.0
"""When loading has received nothing for this long, the view asks whether an open transaction is the cause."""
EXPLAIN_S = 5.0

Key: TypeAlias = str | bytes

log = logging.getLogger("magnetar.client")


class _Rows:
    """The value and the size of each key. `order` is set if the topic has partitions."""

    def __init__(self, topic: str, bytes_max: int, *, decodes: bool) -> None:
        self.rows: dict[Key, tuple[Any, int]] = {}
        self.order: PartitionOrder | None = None
        self.gaps = RetentionGaps(topic)
        self._size_bytes = 0
        self._bytes_max = bytes_max
        self._decodes = decodes

    def apply(self, messages: Sequence[Message]) -> list[Key]:
        """Applies the messages and returns the changed keys. Raises OperationRefused or SchemaMismatch."""
        changed, rows, messages = [], self.rows, self.gaps.note(messages)
        for message in messages if self.order is None else list(self.order.newest(messages)):
            if (key := message.key) is None:
                continue
            before = rows.get(key)
            if not message.deleted:
                size_bytes = len(key) + len(message.payload) + ROW_BYTES
                rows[key] = message.value if self._decodes else message.payload, size_bytes
                self._size_bytes += size_bytes
            elif rows.pop(key, None) is None:
                continue
            self._size_bytes -= 0 if before is None else before[1]
            changed.append(key)
        if self._size_bytes > self._bytes_max:
            raise OperationRefused(
                f"the table is too large: raise max_bytes, or use a reader (max_bytes=`{self._bytes_max}`)"
            )
        return changed


class TableView[RowT_co](Mapping[Key, RowT_co]):
    """A read-only mapping from each key of a topic to its last value. Create it with `Client.table`.

    The `async with` statement waits until the view has read all messages that were published so far. The view then
    follows the topic in the background, and keeps its last values during an outage. As in `Message.key`, a key is a str
    if it is valid UTF-8, and bytes otherwise. Messages without a key are ignored.

    If the view cannot follow the topic any more, every access raises the error that stopped the view. Reading a
    value raises OperationRefused if retention may have deleted a newer value of its key in another shard.
    """

    def __init__(
        self,
        lifetime: Lifetime,
        layouts: Layouts,
        topic: str,
        new_reader: Callable[[], Reader],
        find_transaction: Callable[[], Awaitable[str]],
        *,
        max_bytes: int,
        decodes: bool,
    ) -> None:
        if not isinstance(max_bytes, int) or max_bytes < 1:
            raise InvalidArgument(f"max_bytes must be a positive whole number (max_bytes=`{max_bytes}`)")
        self.topic = full_topic(topic)
        self._lifetime = lifetime
        self._layouts = layouts
        self._new_reader = new_reader
        self._find_transaction = find_transaction
        self._new_rows = partial(_Rows, self.topic, max_bytes, decodes=decodes)
        self._table = self._new_rows()
        self._reader: Reader | None = None
        self._task: asyncio.Task[None] | None = None
        self._failure = lifetime.over  # An empty table before the first load would look like an empty topic.
        self._watchers: WeakSet[_Changes[RowT_co]] = WeakSet()

    # --- lifecycle ---

    async def __aenter__(self) -> Self:
        """Loads the table. Loading waits for open transactions, and logs a warning if one of them delays it.

        Raises:
            TopicNotFound: The topic does not exist.
            OperationRefused: The table exceeds `max_bytes`, or the topic deletes messages faster than they are read.
            SchemaMismatch: A value does not match the schema.
            MagnetarError: The topic could not be read.
        """
        self._lifetime.begin()
        try:
            self._table = await self._load()
        except BaseException:
            self._lifetime.end()
            await self._close_reader()
            raise
        self._failure = None
        self._task = asyncio.create_task(self._follow(), name=f"table of {self.topic}")
        self._lifetime.opened()
        return self

    def __enter__(self) -> NoReturn:
        raise InvalidArgument("write `async with` instead of `with`, or connect with magnetar.client.sync")

    def __exit__(self, *_: object) -> None:
        """Exists only because Python does not call `__enter__` unless this method is defined."""

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Stops following the topic and ends `changes`. The last values stay readable. A second call does nothing."""
        if not self._lifetime.close():
            return
        try:
            if self._task is not None:
                self._task.cancel()
                await asyncio.wait([self._task])
            await self._close_reader()
        finally:
            self._lifetime.end()
            self._notify(())

    async def _close_reader(self) -> None:
        reader, self._reader = self._reader, None
        if reader is not None:
            with suppress(MagnetarError):  # A failed reader raises its failure again.
                await reader.close()

    # --- the mapping ---

    @property
    def _rows(self) -> dict[Key, tuple[RowT_co, int]]:
        if self._failure is not None:
            raise self._failure.again()
        return self._table.rows

    def __getitem__(self, key: Key) -> RowT_co:
        rows, key = self._rows, _as_stored(key)
        self._table.gaps.check(key)
        return rows[key][0]

    def __contains__(self, key: object) -> bool:
        rows = self._rows
        return isinstance(key, str | bytes) and _as_stored(key) in rows

    def __iter__(self) -> Iterator[Key]:
        """Iterates over a copy of the keys, because the table can change whenever the caller awaits."""
        return iter(list(self._rows))

    def __len__(self) -> int:
        return len(self._rows)

    def __repr__(self) -> str:
        return f"<TableView of {self.topic} with {len(self._table.rows):,} keys>"

    def snapshot(self) -> dict[Key, RowT_co]:
        """Returns a copy of the table. Iterate over it instead of `items()` if the loop awaits anything."""
        rows = self._rows
        self._table.gaps.check_all()
        return {key: row[0] for key, row in rows.copy().items()}

    def changes(self) -> AsyncIterator[tuple[Key, RowT_co | None]]:
        """Iterates over the keys that change after this call, each with its newest value, or None if it was deleted.

        A key that changes several times before the caller takes it is reported once. Iteration ends when the view is
        closed.
        """
        self._lifetime.check()
        watcher = _Changes(self)
        self._watchers.add(watcher)
        return watcher

    def _notify(self, keys: Iterable[Key]) -> None:
        for watcher in self._watchers:
            watcher.keys.update(dict.fromkeys(keys))
            watcher.changed.set()

    # --- reading ---

    async def _load(self) -> _Rows:
        """Opens a new reader and returns the table once it is complete."""
        for _ in range(LOADS_MAX):
            await self._close_reader()
            table, reader = self._new_rows(), self._new_reader()
            try:
                self._reader = await reader.__aenter__()
                table.gaps = table_fetcher_of(reader).gaps
                if (await self._layouts.get(self.topic, create=False)).has_partitions:
                    table.order = PartitionOrder()
                await self._catch_up(reader, table)
            except InvalidArgument as error:
                if not _is_overtaken(error):
                    raise
            else:
                return table
        raise OperationRefused(
            "the topic deletes messages faster than the table is loaded: raise its retention or tombstone retention "
            f"(topic=`{self.topic}`)"
        )

    async def _catch_up(self, reader: Reader, table: _Rows) -> None:
        loop = asyncio.get_running_loop()
        stalled_at, has_warned = loop.time() + STALLED_S, False
        while not await self._has_caught_up(reader):
            if messages := await reader.receive_batch(RECEIVE_MESSAGES, timeout=LOAD_POLL_S):
                table.apply(messages)
                stalled_at = loop.time() + STALLED_S
            elif not has_warned and loop.time() >= stalled_at:
                has_warned = await self._warn_of_transaction()
                stalled_at = loop.time() + STALLED_S
        table_fetcher_of(reader).report_assumption(self.topic)

    async def _warn_of_transaction(self) -> bool:
        """Logs a warning and returns True if an open transaction holds back messages of the topic."""
        try:
            found = await asyncio.wait_for(self._find_transaction(), EXPLAIN_S)
        except MagnetarError, TimeoutError:
            return False  # The reader raises the errors that affect loading.
        if found:
            log.warning("waiting to load the table of %s, because %s", self.topic, found)
        return bool(found)

    async def _has_caught_up(self, reader: Reader) -> bool:
        consumer, positions = topic_consumer_of(reader), reader.shards()
        shards = consumer.open_shards
        for shard_id in shards:
            fetcher = consumer.fetchers.get(shard_id)
            if not isinstance(fetcher, TableFetcher) or fetcher.caught_up_to is None or shard_id not in positions:
                return False
            if positions[shard_id].next_offset < fetcher.caught_up_to:
                return False
        layout = await self._layouts.get(self.topic, create=False, accepts_stale=False)
        await consumer.learn_layout(layout.epoch)
        consumer.status.raise_failure()
        return consumer.open_shards == shards

    async def _follow(self) -> None:
        try:
            while True:
                # ClusterUnavailable is raised only after the client's timeout, so this loop does not spin.
                with suppress(ClusterUnavailable):
                    await self._follow_reader()
                    await self._reload()
        except MagnetarError as error:
            self._failure = error
            self._notify(())
            await self._close_reader()

    async def _follow_reader(self) -> None:
        """Applies messages until the topic deletes messages that were not read yet.

        Returns at once if there is no reader.
        """
        try:
            while self._reader is not None:
                self._notify(self._table.apply(await self._reader.receive_batch(RECEIVE_MESSAGES)))
                if self._table.order is not None:
                    self._table.order.forget_deletions()
        except InvalidArgument as error:
            if not _is_overtaken(error):
                raise

    async def _reload(self) -> None:
        try:
            table = await self._load()
        except ClusterUnavailable:
            # The reader cannot be used again, because it has passed messages that are only in the incomplete table.
            await self._close_reader()
            raise
        old, new, self._table = self._table.rows, table.rows, table
        self._notify([key for key in {**old, **new} if old.get(key) != new.get(key)])


class _Changes[RowT_co]:
    """An iterator over changes. `keys` holds the changed keys that it has not yielded yet, oldest first."""

    def __init__(self, view: TableView[RowT_co]) -> None:
        self._view = view
        self.keys: OrderedDict[Key, None] = OrderedDict()
        self.changed = asyncio.Event()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> tuple[Key, RowT_co | None]:
        while True:
            rows = self._view._rows
            if self.keys:
                key, _ = self.keys.popitem(last=False)
                return key, self._view[key] if key in rows else None
            if self._view._lifetime.over is not None:
                raise StopAsyncIteration
            self.changed.clear()
            await self.changed.wait()


def table_fetcher_of(reader: Reader) -> TableFetcher:
    """Returns any fetcher of a view's open reader."""
    fetcher = next(iter(topic_consumer_of(reader).fetchers.values()))
    assert isinstance(fetcher, TableFetcher)
    return fetcher


def _as_stored(key: Key) -> Key:
    return readable_key(key) or "" if isinstance(key, bytes) else key


def _is_overtaken(error: InvalidArgument) -> bool:
    """Returns whether the broker ended the reader because messages were deleted before the reader got them."""
    return OVERTAKEN in str(error)
