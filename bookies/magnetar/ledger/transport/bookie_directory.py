"""Tracks the bookies that are registered in the metadata store and keeps a connection to each.

The directory is only a hint for placing ledgers and reaching bookies; it may be stale, so no decision about a ledger's
contents relies on it. While the metadata store is unavailable, the directory keeps its last known state.
"""

import asyncio
import random
from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from types import TracebackType
from typing import Self

import structlog

from magnetar.ledger.transport.bookie_rpc import (
    AddGroup,
    AddResult,
    AddStatus,
    BookieRpc,
    EntryOutcome,
    EntryReply,
    LacQuery,
    LacResult,
    ReadGroup,
    ReadResult,
)
from magnetar.metadata.model.codec import DamagedRecord, decode_bookie
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import BookieRegistration
from magnetar.metadata.store import Changes, KeyValue, MetadataError, MetadataStore, MetadataUnavailable
from magnetar.metadata.watch_prefix import LISTED_AGAIN_S
from magnetar.runtime.backoff import ExponentialBackoff

LOST_CONNECTIONS_MAX = 64
"""The maximum number of connections kept to bookies without a session. Such a bookie may still respond."""

FREE_SPACE_CHANGE = 0.1
"""Writers are notified of a change in a bookie's free space only if it changed by more than this fraction. Bookies
report their free space every minute, and it only affects how often a bookie is chosen.
"""

NOTIFIED_AT_ONCE = 256
"""The number of writers notified before yielding to the event loop. A broker has one or two writers per shard."""

log = structlog.get_logger("magnetar.ledger")


class BookieDirectory:
    """Implements `bookie_rpc.Bookies` by watching the metadata store.

    Call `start` before use. `stop` cancels the background task and closes the connections.

    Args:
        connect: Opens the connection to a bookie. It must not block.
        disconnect: Closes a connection when the bookie has a new session or when the directory stops.
    """

    def __init__(
        self,
        store: MetadataStore,
        keyspace: Keyspace,
        connect: Callable[[BookieRegistration], BookieRpc],
        *,
        disconnect: Callable[[BookieRpc], None] | None = None,
        rng: random.Random | None = None,
    ) -> None:
        self._store = store
        self._keyspace = keyspace
        self._connect = connect
        self._disconnect = disconnect
        self._rng = rng or random.Random()
        self._registered: dict[str, tuple[BookieRegistration, int]] = {}
        self._connections: dict[str, BookieRpc] = {}
        self._lost: OrderedDict[str, None] = OrderedDict()
        self._callbacks: dict[object, Callable[[], None]] = {}
        self._notified: dict[str, tuple[BookieRegistration, int]] = {}
        """The registrations as of the last time the callbacks were notified."""
        self._task: asyncio.Task[None] | None = None
        self._listed = asyncio.Event()

    async def start(self) -> None:
        """Returns when the bookies have been listed once."""
        self._task = asyncio.create_task(self._follow(), name="bookie directory")
        listed = asyncio.create_task(self._listed.wait())
        try:
            await asyncio.wait({self._task, listed}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            listed.cancel()
        if self._task.done():
            self._task.result()

    async def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait({self._task})
            self._task = None
        for bookie_id in list(self._connections):
            self._drop_connection(bookie_id)

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.stop()

    # Bookies.

    def registered(self) -> Sequence[BookieRegistration]:
        return [registration for registration, _ in self._registered.values()]

    def rpc(self, bookie_id: str) -> BookieRpc:
        connection = self._connections.get(bookie_id)
        if connection is None:
            registered = self._registered.get(bookie_id)
            if registered is None:
                return Unreachable(bookie_id)
            connection = self._connections[bookie_id] = self._connect(registered[0])
        return connection

    def on_change(self, callback: Callable[[], None]) -> Callable[[], None]:
        key = object()
        self._callbacks[key] = callback

        def forget() -> None:
            self._callbacks.pop(key, None)

        return forget

    # Following the store.

    async def _follow(self) -> None:
        """Lists and watches the bookies, and starts over after each gap in the watch.

        The loop only exits if the first listing is rejected or unreadable.
        """
        backoff = ExponentialBackoff(self._rng.random)
        prefix = self._keyspace.bookies_prefix()
        while True:
            try:
                found = await self._store.range(prefix)
                await self._replace_all(found.items)
                self._listed.set()
                backoff = ExponentialBackoff(self._rng.random)
                await self._watch(prefix, found.revision + 1)
            except MetadataError as error:
                # Only a rejection at startup is permanent. A later rejection probably means that an operator is
                # changing etcd's users, so the request is retried.
                if not (self._listed.is_set() or isinstance(error, MetadataUnavailable)):
                    raise
                await asyncio.sleep(backoff.next_s())
            except Exception:
                if not self._listed.is_set():
                    raise
                log.exception("tracking the registered bookies failed: listing them again")
                await asyncio.sleep(backoff.next_s())

    async def _watch(self, prefix: str, from_revision: int) -> None:
        """Applies changes until the watch misses events or ends, or until it is time to list the bookies again."""
        watch = self._store.watch(prefix, from_revision=from_revision)
        try:
            async with asyncio.timeout(LISTED_AGAIN_S):
                async for event in watch:
                    if not isinstance(event, Changes):
                        return
                    for change in event.changes:
                        self._apply(change.key, change.current)
                    await self._notify()
        except TimeoutError:
            return
        finally:
            await watch.close()

    async def _replace_all(self, items: Sequence[KeyValue]) -> None:
        listed = {item.key for item in items}
        for bookie_id in list(self._registered):
            if self._keyspace.bookie(bookie_id) not in listed:
                self._apply(self._keyspace.bookie(bookie_id), None)
        for item in items:
            self._apply(item.key, item)
        await self._notify()

    def _apply(self, key: str, current: KeyValue | None) -> None:
        bookie_id = self._keyspace.parse_bookie(key)
        registration = None if current is None else _decode(current)
        if current is None or registration is None:
            if self._registered.pop(bookie_id, None) is not None:
                self._lost[bookie_id] = None
        else:
            before, session = self._registered.get(bookie_id, (None, 0))
            if before is None or (before.address, session) != (registration.address, current.create_revision):
                self._drop_connection(bookie_id)
            self._registered[bookie_id] = (registration, current.create_revision)
            self._lost.pop(bookie_id, None)
        while len(self._lost) > LOST_CONNECTIONS_MAX:
            self._drop_connection(self._lost.popitem(last=False)[0])

    async def _notify(self) -> None:
        """Calls the callbacks if anything relevant has changed.

        If this call is cancelled, the next call notifies all callbacks again.
        """
        if _matters(self._notified, self._registered):
            news = dict(self._registered)
            for number, key in enumerate(list(self._callbacks), 1):
                if (callback := self._callbacks.get(key)) is not None:
                    callback()
                if number % NOTIFIED_AT_ONCE == 0:
                    await asyncio.sleep(0)
            self._notified = news

    def _drop_connection(self, bookie_id: str) -> None:
        connection = self._connections.pop(bookie_id, None)
        if connection is not None and self._disconnect is not None:
            self._disconnect(connection)


def _matters(
    before: Mapping[str, tuple[BookieRegistration, int]], after: Mapping[str, tuple[BookieRegistration, int]]
) -> bool:
    """Returns whether the change could affect which bookies writers choose or replace."""

    def seen(bookie: BookieRegistration, session: int) -> tuple[object, ...]:
        usable = bookie.state, bookie.ledger_floor, bookie.unreached_by, bookie.cordoned
        return session, bookie.address, bookie.rack, usable

    return before.keys() != after.keys() or any(
        seen(*before[name]) != seen(bookie, session)
        or abs(bookie.available_bytes - before[name][0].available_bytes)
        > FREE_SPACE_CHANGE * before[name][0].available_bytes
        for name, (bookie, session) in after.items()
    )


def _decode(item: KeyValue) -> BookieRegistration | None:
    try:
        return decode_bookie(item.value)
    except DamagedRecord as damage:
        log.error("cannot decode the registration of a bookie", key=item.key, error=str(damage))
        return None


class Unreachable:
    """Stands in for a bookie that is not registered. All calls complete immediately with NO_ANSWER or UNKNOWN."""

    def __init__(self, bookie_id: str) -> None:
        self._bookie_id = bookie_id

    @property
    def bookie_id(self) -> str:
        return self._bookie_id

    def add(self, group: AddGroup) -> asyncio.Future[AddResult]:
        return _done(AddResult(AddStatus.NO_ANSWER, "bookie is not registered"))

    def read(self, group: ReadGroup) -> asyncio.Future[ReadResult]:
        return _done(ReadResult((EntryReply(EntryOutcome.UNKNOWN),), "bookie is not registered"))

    def read_lac(self, query: LacQuery) -> asyncio.Future[LacResult]:
        return _done(LacResult(EntryOutcome.UNKNOWN, message="bookie is not registered"))


def _done[T](result: T) -> asyncio.Future[T]:
    future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
    future.set_result(result)
    return future
