"""Sends the acknowledgements of a shard's replicated subscriptions to the peer. `ack_report.py` explains reports.

A subscription reports at most once in REPORT_S, and only if it has something to report. A report has these steps:

1. Take the offsets that are acknowledged, below the link's floor and not in the shadow, and wait until the
   acknowledgements are durable.
2. Unless the subscription is an unordered queue, have the shard's ancestors send their reports. The standby then never
   has a key's newer message acknowledged before an older one that the primary acknowledged first.
3. Wait until the peer has the messages that the subscription's output topics have now. A failover could otherwise find
   a message acknowledged, but not the dead letter or the scheduled message that it became.
4. If messages may have been deleted before they were reported, send the bounds that cover them.
5. Send the offsets, and add them to the shadow when the peer has confirmed them.

A standby can have unreported acknowledgements from its time as the primary. It skips steps 2 to 4, because the primary
only checks its reports. `cancellations.py` describes the exception.
"""

import asyncio
import math
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import NamedTuple, Protocol

from pyroaring import BitMap64

from magnetar.catalog.errors import RETRY_AFTER_MS, rpc_error_of
from magnetar.catalog.replicated_subscriptions import Listing, Replicated
from magnetar.managed_log.cursors.cursor import Cursor, CursorNotFound
from magnetar.managed_log.errors import LogReleased
from magnetar.metadata.model.geo_records import GeoNamespace
from magnetar.metadata.model.records import ReplicationState
from magnetar.node.rpc import unavailable
from magnetar.runtime.shielding import shield
from magnetar.shard.geo import ack_report
from magnetar.shard.geo.ack_report import OriginRange, Report
from magnetar.shard.geo.origin_reads import OriginReads
from magnetar.shard.subscriptions.shard_subscriptions import SubscribedShard
from magnetar.shard.work import ShardWork
from magnetar.wire.names import retains_messages

REPORT_S = 1.0
RETRY_S_MAX = 5.0
BOUNDS_AGAIN_S = 10.0
"""How long a shard waits before it checks again whether its ancestors are consumed, which the bounds require."""


class ReportRoutes(Protocol):
    """What the reporters of a topic's shards know about the topic, and their calls to other shards and to the peer.

    The calls raise RpcError or MetadataError.
    """

    @property
    def listing(self) -> Listing | None: ...
    @property
    def namespace(self) -> GeoNamespace | None: ...
    @property
    def is_schedule(self) -> bool: ...
    @property
    def is_peer_reachable(self) -> bool: ...

    async def flush_ancestors(self, shard_id: int, subscription: Replicated) -> bool:
        """Has the ancestors send their reports. Returns whether the peer knows that they are fully consumed."""

    async def await_outputs(self, shard: SubscribedShard, subscription: Replicated) -> None: ...

    async def send(self, shard_id: int, namespace: GeoNamespace, subscription: Replicated, report: Report) -> bool:
        """Returns whether the peer has confirmed the report."""

    @property
    def drops_backlog(self) -> bool: ...

    def passed(self, shard_id: int, subscription: Replicated) -> None:
        """Notes that the subscription no longer needs a message of this shard that the peer may lack."""


class Cursors(NamedTuple):
    """The cursors of a replicated subscription, of its shadow and of the link."""

    own: Cursor
    shadow: Cursor
    link: Cursor

    def unreported(self) -> BitMap64:
        return ack_report.unreported(self.own, self.shadow, self.link.floor)


class Progress:
    """The state of one subscription's reports.

    Attributes:
        bounds_from: If not None, bounds have to be sent once the subscription's floor has reached this offset.
        bounds_at: The event loop time before which no bounds are sent.
        bounded_to: The offset up to which this owner's last bounds reached.
    """

    def __init__(self, bounds_from: int | None) -> None:
        self.bounds_from = bounds_from
        self.bounds_at = -math.inf
        self.bounded_to = 0
        self.sending = asyncio.Lock()
        self.task: asyncio.Task[None] | None = None
        self.problem = ""

    def are_bounds_due(self, cursors: Cursors) -> bool:
        is_reached = self.bounds_from is not None and min(cursors.own.floor, cursors.link.floor) >= self.bounds_from
        return is_reached and asyncio.get_running_loop().time() >= self.bounds_at


class AckReporter(ShardWork):
    """Reports the acknowledgements of one shard.

    Args:
        received: Returns the positions below which the shard has all messages of other origins, or None if the shard
            does not know them, for example because it is sealed.
    """

    def __init__(
        self,
        shard: SubscribedShard,
        routes: ReportRoutes,
        origin: bytes,
        received: Callable[[], Mapping[OriginRange, int] | None],
    ) -> None:
        self.reads = OriginReads(shard.log, origin)
        self._shard = shard
        self._routes = routes
        self._received = received
        self._progress: dict[int, Progress] = {}
        """By replication id."""
        self._timer: asyncio.TimerHandle | None = None
        self._is_stopped = False
        shard.log.on_cursors_stored.append(self.wake)

    def wake(self) -> None:
        """Schedules a check for something to report."""
        if self._timer is None and not self._is_stopped:
            self._timer = asyncio.get_running_loop().call_later(REPORT_S, self._check)

    def stop(self) -> None:
        if not self._is_stopped:
            self._is_stopped = True
            self._shard.log.on_cursors_stored.remove(self.wake)
            if self._timer is not None:
                self._timer.cancel()
            self._forget(keep=())

    # --- facts ---

    def cursors_of(self, subscription: Replicated) -> Cursors | None:
        """Returns the subscription's cursors, or None if the shard has not applied these very records."""
        listing = self._routes.listing
        found = []
        for record in (subscription.record, subscription.shadow, None if listing is None else listing.link):
            cursor = None if record is None else self._shard.log.cursors.get(record.name)
            if record is None or cursor is None or cursor.subscription_id != record.subscription_id:
                return None
            found.append(cursor)
        return Cursors(*found) if found[0].seeks >= subscription.record.seeks else None

    @property
    def unreported(self) -> int:
        """The number of acknowledgements that the peer has not confirmed, in all replicated subscriptions."""
        return sum(ack_report.unreported_count(cursors.own, cursors.shadow) for _, cursors in self._subscriptions())

    @property
    def problem(self) -> str:
        """Why a report has failed, or "" if the last report of each subscription has succeeded."""
        return next((progress.problem for progress in self._progress.values() if progress.problem), "")

    @property
    def is_waiting(self) -> bool:
        """Whether there is something to report that the peer would apply."""
        is_applied = self._is_primary or self._routes.is_schedule
        return is_applied and any(self._has_work(*found) for found in self._subscriptions())

    @property
    def is_needed(self) -> bool:
        """Whether the shard has to stay open for its reports. Otherwise it is reopened when the peer responds."""
        return self._routes.is_peer_reachable and self.is_waiting

    @property
    def _is_primary(self) -> bool:
        return self._routes.namespace is not None and self._routes.namespace.is_primary

    def _subscriptions(self) -> Iterator[tuple[Replicated, Cursors]]:
        listing = self._routes.listing
        for subscription in () if listing is None else listing.replicated.values():
            if (cursors := self.cursors_of(subscription)) is not None:
                yield subscription, cursors

    def _has_work(self, subscription: Replicated, cursors: Cursors) -> bool:
        if subscription.geo.state is not ReplicationState.COPIED or self._routes.namespace is None:
            return False
        progress = self._progress_of(subscription, cursors)
        return bool(cursors.unreported()) or (self._is_primary and progress.are_bounds_due(cursors))

    def _progress_of(self, subscription: Replicated, cursors: Cursors) -> Progress:
        progress = self._progress.get(subscription.geo.replication_id)
        if progress is None:
            progress = self._progress[subscription.geo.replication_id] = Progress(None)
            geo = subscription.geo
            is_first = not cursors.shadow.positions and not geo.is_copy
            # Because of the TTL or the quota, an ancestor may have been deleted before it has reported everything. An
            # unprotected copy sends no bounds, because the peer may have messages that this cluster never had.
            if is_first or (self._routes.drops_backlog and (geo.is_protected or not geo.is_copy)):
                progress.bounds_from = 0
        if progress.bounds_from is None and (self._needs_bounds_first(cursors) or self._may_skip(cursors, progress)):
            progress.bounds_from = 0
        return progress

    def _may_skip(self, cursors: Cursors, progress: Progress) -> bool:
        """Returns whether the next report of a Kafka group may follow deleted messages that no report has named.

        A group resumes at its first unacknowledged message. If the peer still has one of the deleted messages, the
        group would therefore repeat everything after it there.
        """
        own, shadow, link = cursors
        has_advanced = not retains_messages(own.name) and shadow.floor < min(own.floor, link.floor)
        return has_advanced and self._is_primary and progress.bounded_to < self._shard.log.start_offset

    def _needs_bounds_first(self, cursors: Cursors) -> bool:
        """Returns whether messages of other origins may have been deleted before they were reported."""
        is_behind = cursors.shadow.floor < self._shard.log.start_offset and retains_messages(cursors.own.name)
        return is_behind and self._is_primary and self._received() != {}

    # --- starting reports ---

    def _check(self) -> None:
        self._timer = None
        listing = self._routes.listing
        if listing is None or self._shard.log.released is not None:
            return
        self._forget(keep=[one.geo.replication_id for one in listing.replicated.values()])
        try:
            self._release_messages(listing)
            self._pass_aborted()
        except LogReleased:
            return
        floors = [min(cursors.own.floor, cursors.shadow.floor) for _, cursors in self._subscriptions()]
        self.reads.forget_below(min(floors, default=self._shard.log.end_offset))
        for subscription, cursors in self._subscriptions():
            progress = self._progress_of(subscription, cursors)
            if cursors.shadow.floor >= subscription.marks.get(self._shard.shard_id, math.inf):
                self._routes.passed(self._shard.shard_id, subscription)
            if progress.task is None and self._has_work(subscription, cursors):
                work = partial(self._run, subscription.record.name, progress)
                progress.task = self._shard.log.tasks.keep_running(work, "report acknowledgements")
            elif progress.bounds_from is not None and self._is_primary:
                self.wake()

    def _forget(self, keep: list[int] | tuple[()]) -> None:
        for replication_id in sorted(self._progress.keys() - set(keep)):
            if (task := self._progress.pop(replication_id).task) is not None:
                task.cancel()

    def _release_messages(self, listing: Listing) -> None:
        """Moves the shadows of deleted subscriptions to the end, and the cursors of Kafka groups past deleted messages.

        The shadow of a deleted subscription remains until the peer has deleted its copy, which may take days.
        """
        shard, start, end = self._shard, self._shard.log.start_offset, self._shard.log.end_offset
        for record in listing.orphans:
            shadow = shard.log.cursors.get(record.name)
            if shadow is not None and shadow.subscription_id == record.subscription_id and shadow.floor < end:
                shard.acknowledge(shadow.name, [(shadow.floor, end)])
        for _, (own, shadow, _) in self._subscriptions():
            if own.floor < start and not retains_messages(own.name):
                deleted = [(own.floor, start)]
                shard.acknowledge(shadow.name, deleted)
                shard.acknowledge(own.name, deleted)

    def _pass_aborted(self) -> None:
        """Acknowledges the aborted messages of a former primary. It has no consumers, and no report names them."""
        aborted = self._shard.log.transactions.aborted
        if not aborted or self._routes.namespace is None or self._is_primary:
            return
        for _, (own, shadow, _) in self._subscriptions():
            for cursor in (shadow, own):
                if missing := ack_report.unacknowledged(cursor, aborted):
                    self._shard.acknowledge(cursor.name, ack_report.ranges_of(missing))

    async def _run(self, name: str, progress: Progress) -> None:
        pause_s = REPORT_S
        while True:
            try:
                is_done, progress.problem = await self._report(name, progress), ""
            except LogReleased:
                return None
            except Exception as error:
                refused = rpc_error_of(error)
                if refused is None and not isinstance(error, CursorNotFound):
                    self._shard.log.tasks.report_bug(
                        error, "report acknowledgements", progress.task, shard=self._shard.shard_id, subscription=name
                    )
                is_done, progress.problem = False, str(error) if refused is None else refused.message
            if is_done:
                progress.task = None
                return self.wake()
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, RETRY_S_MAX)
            while not self._routes.is_peer_reachable:  # noqa: ASYNC110  # One probe serves all shards of the broker.
                await asyncio.sleep(RETRY_S_MAX)

    async def flush(self, subscription: Replicated, *, with_bounds: bool = False) -> bool:
        """Reports what the subscription has acknowledged below the link's floor.

        Args:
            with_bounds: Whether to check the ancestors now, if bounds are waiting for them.

        Returns:
            Whether the shard is sealed and the peer knows that the subscription has fully consumed it.

        Raises:
            RpcError, MetadataError, ReadFailed or LogReleased.
        """
        cursors = self.cursors_of(subscription)
        progress = None if cursors is None else self._progress_of(subscription, cursors)
        if progress is not None and with_bounds:
            progress.bounds_at = -math.inf
        is_copied = subscription.geo.state is ReplicationState.COPIED
        if not (cursors and progress and is_copied and await self._report(subscription.record.name, progress)):
            raise unavailable(
                f"the peer has not confirmed the acknowledgements yet: try again (topic=`{self._shard.topic}` "
                f"subscription=`{subscription.record.name}`)",
                retry_after_ms=RETRY_AFTER_MS,
            )
        return await self.is_finished(cursors)

    async def is_finished(self, cursors: Cursors) -> bool:
        """Returns whether the shard is sealed, and both clusters have durably acknowledged all of its messages."""
        if not self._shard.is_sealed or min(cursors.own.floor, cursors.shadow.floor) < self._shard.log.end_offset:
            return False
        await shield(self._shard.log.ack(cursors.own.name))
        return True

    # --- one report ---

    async def _report(self, name: str, progress: Progress) -> bool:
        """Carries out the steps of the module's docstring. Returns False if the peer did not confirm a report."""
        async with progress.sending:
            # A seek that began before the subscription was replicated holds this lock until it has moved the cursor.
            async with self._shard.seeking.cursor_moves:
                listing, namespace = self._routes.listing, self._routes.namespace
                subscription = None if listing is None else listing.replicated.get(name)
                cursors = None if subscription is None else self.cursors_of(subscription)
                if not (namespace and subscription and cursors and self._has_work(subscription, cursors)):
                    return True
                if self._progress_of(subscription, cursors) is not progress:
                    return False
                offsets, floor = cursors.unreported(), min(cursors.own.floor, cursors.link.floor)
                with_bounds = namespace.is_primary and progress.are_bounds_due(cursors)
            await shield(self._shard.log.ack(name))
            if namespace.is_primary:
                with_bounds = await self._await_predecessors(subscription, progress, with_bounds=with_bounds)
            elif self._routes.is_schedule:
                await self._routes.await_outputs(self._shard, subscription)
            if with_bounds and not await self._send_bounds(namespace, subscription, cursors.shadow, floor, progress):
                return False
            offsets.remove_range(0, cursors.shadow.floor)
            if self._needs_bounds_first(cursors):
                offsets.remove_range(floor if with_bounds else 0, self._shard.log.start_offset)
            while offsets:
                part = ack_report.take_first(offsets)
                report = Report(await self._positions_of(part, progress), {})
                if not await self._routes.send(self._shard.shard_id, namespace, subscription, report):
                    return False
                if self._shard.log.cursors.get(cursors.shadow.name) is cursors.shadow:
                    await shield(self._shard.acknowledge(cursors.shadow.name, ack_report.ranges_of(part)))
            return True

    async def _await_predecessors(self, subscription: Replicated, progress: Progress, *, with_bounds: bool) -> bool:
        """Waits for the ancestors and the output topics. Returns whether bounds can be sent now."""
        shard = self._shard
        is_unordered = shard.is_unordered(subscription.record.name) or self._routes.is_schedule
        if shard.log.record.parents and (with_bounds or not is_unordered):
            are_consumed = await self._routes.flush_ancestors(shard.shard_id, subscription)
            if with_bounds and not are_consumed:
                with_bounds, progress.bounds_at = False, asyncio.get_running_loop().time() + BOUNDS_AGAIN_S
        await self._routes.await_outputs(shard, subscription)
        return with_bounds

    async def _send_bounds(
        self, namespace: GeoNamespace, subscription: Replicated, shadow: Cursor, floor: int, progress: Progress
    ) -> bool:
        """Reports that all messages below the offset `floor` are acknowledged, including those of the ancestors."""
        shard, received = self._shard, self._received()
        upcoming = {} if received == {} else await self.reads.upcoming(floor, None if received is None else [*received])
        bounds = ack_report.foreign_bounds(received or {}, upcoming) | ({self.reads.own: floor} if floor else {})
        if bounds and not await self._routes.send(shard.shard_id, namespace, subscription, Report({}, bounds)):
            return False
        if shard.log.cursors.get(shadow.name) is shadow:
            # The shadow counts its seeks, so a later owner knows that the bounds were sent.
            await shard.log.seek(shadow.name, shadow.floor if received is None else max(floor, shadow.floor))
            shard.note_consumed([shadow.name])
        progress.bounds_from, progress.bounded_to = None, floor
        return True

    async def _positions_of(self, offsets: BitMap64, progress: Progress) -> dict[OriginRange, BitMap64]:
        if self._received() == {}:
            return {self.reads.own: offsets}  # The shard has never received a message from another cluster.
        positions, gaps = await self.reads.positions_of(offsets)
        if gaps:
            positions.setdefault(self.reads.own, BitMap64()).update(gaps)
            if self._shard.log.keeping.compaction is not None:
                # Compaction may have removed messages of other origins, which only a bound can name.
                progress.bounds_from = max(progress.bounds_from or 0, gaps.max() + 1)
        return positions
