"""The bookie server: the entry store, the commit queue and the background tasks.

On startup, a bookie locks its directory, opens the store, establishes its identity (which determines whether the store
is complete), starts the queue and the service, and finally registers. Clients use the bookie once it is registered.
Shutdown runs in the reverse order.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from operator import attrgetter
from pathlib import Path
from typing import Protocol

import structlog
from prometheus_client import CollectorRegistry

from magnetar.bookie.admission import Conditions, ReadConditions, SetRecord
from magnetar.bookie.deleted_data import DeletedData
from magnetar.bookie.garbage_collector import Collector
from magnetar.bookie.group_commit import GROUP_BYTES_MAX, GroupCommit, crash, die
from magnetar.bookie.handlers import BookieHandlers
from magnetar.bookie.local import LocalBookie
from magnetar.bookie.metadata_copy.follower import CopyFollower, Surroundings
from magnetar.bookie.metadata_copy.relinking_task import relink_merged
from magnetar.bookie.metadata_copy.service import CopyService
from magnetar.bookie.metadata_copy.store import CopyStore
from magnetar.bookie.metrics import BookieMetrics
from magnetar.bookie.orders import StoredOrder
from magnetar.bookie.reads import Reads
from magnetar.bookie.scrub_position import ScrubPosition
from magnetar.bookie.service import BookieService
from magnetar.bookie.space_task import Space
from magnetar.bookie.storage.cookies import (
    GAPS_KNOWN_BELOW,
    BookieStartError,
    Identity,
    check_metadata_age,
    establish_identity,
    is_declared_lost,
    replace_directory,
)
from magnetar.bookie.storage.directory import DirectoryInUse, DirectoryLock
from magnetar.bookie.storage.disk import DiskGauge, DiskState, gauge_of
from magnetar.bookie.storage.disk_forecast import DiskForecast
from magnetar.bookie.storage.entry_store import (
    EntryStore,
    StoreDamaged,
    StoreFailed,
    StoreFull,
    StoreUnopenable,
    may_be_of_the_disk,
)
from magnetar.bookie.storage.full_disk.resuming import ResumingStore
from magnetar.bookie.storage.options import MEMTABLE_SHARE
from magnetar.bookie.storage.rack import check_rack
from magnetar.bookie.storage.upgrade import keep_trying_upgrade, try_upgrade
from magnetar.bookie.storage.wal_directory import WalLost, WalUnusable, declare_lost
from magnetar.bookie.storage.watermark import OldMetadata, Watermark, is_disk_behind
from magnetar.bookie.table_adds import TableAdds
from magnetar.ledger.pacing.pacer import Pacer
from magnetar.ledger.priority import Priority
from magnetar.metadata.model.codec import DamagedRecord, encode_bookie, encode_counter
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.levels import BOOKIE_FEATURES
from magnetar.metadata.model.records import BookieRegistration, BookieState
from magnetar.metadata.store import MetadataError, MetadataStore
from magnetar.node.authorization import Authorizer, certificates_only
from magnetar.node.lifecycle import Stack
from magnetar.node.memory_limit import memory_notices
from magnetar.node.open_ports import port_risk
from magnetar.node.registration import IdInUse, Registration
from magnetar.node.server import InternalPort, PortCertificate, serve
from magnetar.node.settings import BookieSettings
from magnetar.rpc.version import VERSION
from magnetar.runtime.clock import wall_clock_us
from magnetar.v1 import bookie_pb2 as pb

DISK_CHECK_S = 2.0
MEASUREMENT_S = 0.05
"""How long a measurement of the free disk space is reused for later commit groups.

The time is short enough that other programs cannot use up the reserved space in between.
"""
FULL_GC_INTERVAL_S = 5.0
"""The garbage collection interval while the bookie is read-only, because producers may then be waiting for free
space.
"""
DISK_REPORT_S = 60.0
"""How often the free space in the registration is refreshed if nothing else updates the registration."""
WRITTEN_S = 30.0
"""For this long after a broker's last entry, the bookie counts as written to."""
DISK_REPORT_CHANGE = 0.005
"""The registration is refreshed earlier if the free space has changed by this fraction of the disk."""
QUEUE_SHARE = 4
"""The add queue gets the bookie's memory divided by this number. The store uses at most the remainder."""
STOP_GRACE_S = 2.0

_READ_ONLY = BookieState.READ_ONLY
_OF_DELETED = attrgetter("unknown_copies", "keep_deleted_s", "disk_kept_bytes", "undo_from_us")

log = structlog.get_logger("magnetar.bookie")


class OpenStore(Protocol):
    def __call__(self, directory: Path, memory_bytes: int) -> Awaitable[EntryStore]: ...


class Lock(Protocol):
    def close(self) -> None: ...


class Bookie:
    """A running bookie. Create it with `start`."""

    copy_follower: CopyFollower | None = None
    metadata_copy: CopyService | None = None
    _watermark: Watermark | None = None

    def __init__(
        self,
        settings: BookieSettings,
        store: EntryStore,
        identity: Identity,
        metadata: MetadataStore,
        keyspace: Keyspace,
        registry: CollectorRegistry,
        gauge: DiskGauge,
        now_us: Callable[[], int],
        die: Callable[[str], object],
        crash: Callable[[str], object],
        http_address: str,
        certificate: PortCertificate | None,
    ) -> None:
        self.settings = settings
        self._loop = asyncio.get_running_loop()
        self._certificate = certificate
        self.failing_tasks: Callable[[], dict[str, str]] = dict
        self.unreached_by: Callable[[], tuple[str, ...]] = tuple
        self.is_refilling: Callable[[int], bool] = lambda _floor: False
        """Returns whether copy tasks are still restoring entries of ledgers below the given id."""
        self.identity = identity
        self._store = store
        self._metadata = metadata
        self._keyspace = keyspace
        self._gauge = gauge
        self._log_gauge = gauge_of(Path(settings.wal_dir)) if settings.wal_dir else lambda: None
        self._die = die
        self._crash = crash
        # The most that the store can write between two disk measurements: one commit group and the flush of one
        # memtable.
        unit_bytes = settings.memory_bytes // MEMTABLE_SHARE + GROUP_BYTES_MAX
        self._disk = DiskState(settings.read_only_at, settings.writable_at, unit_bytes)
        self._forecast = DiskForecast()
        self._measured_at = 0.0
        self._unmeasured_bytes = 0
        """The size of the commit groups admitted since the last disk measurement.

        It is at most the size of one full group.
        """
        self._state_changed = asyncio.Event()
        self._drain = StoredOrder(metadata, keyspace.bookie_drain(settings.id), self._state_changed.set)
        self._cordon = StoredOrder(metadata, keyspace.cordon(settings.id), self._state_changed.set)
        self._registered: BookieRegistration | None = None
        self._metrics = BookieMetrics(registry, settings.id)
        self._commits = GroupCommit(
            store,
            self._conditions,
            self._metrics,
            queue_bytes=settings.memory_bytes // QUEUE_SHARE,
            die=die,
            crash=crash,
        )
        reads = Reads(store, self._commits, self._read_conditions, self._metrics)
        self.priority = Priority(self._metrics.background_wait.inc)
        self.handlers = BookieHandlers(store, self._commits, reads, self._is_incomplete, now_us, self.priority)
        self._tables = TableAdds(store, self._commits, settings.memory_bytes, lambda: self.room_bytes() > 0)
        self.collector = self._new_collector(now_us)
        self.space = Space(store, gauge, self._save, self._metrics, now_us, settings.purge_deleted_s, self.pacer)
        self.deleted = DeletedData(
            settings, self.collector, store, metadata, keyspace, self._disk, self._measure, self._save, now_us
        )
        self._registration: Registration | None = None
        self._address = ""
        self._internal_address = ""
        self._http_address = http_address
        self._locals: list[LocalBookie] = []
        self._stack = Stack()

    @classmethod
    async def start(
        cls,
        settings: BookieSettings,
        metadata: MetadataStore,
        keyspace: Keyspace,
        *,
        registry: CollectorRegistry | None = None,
        serve: bool = True,
        authorizer: Authorizer | None = None,
        certificate: PortCertificate | None = None,
        http_address: str = "",
        gauge: DiskGauge | None = None,
        now_us: Callable[[], int] = wall_clock_us,
        die: Callable[[str], object] = die,
        crash: Callable[[str], object] = crash,
        open_store: OpenStore | None = None,
        lock: Callable[[Path], Lock] = DirectoryLock,
        replaces_lost: bool = False,
        refuses_old_metadata: bool = False,
        copy: CopyStore | None = None,
    ) -> Bookie:
        """Starts a bookie and returns it once it is registered.

        If `serve` is false, the bookie is only reachable through `local()`. `certificate` is required for
        `internal_listen`. A failed fsync exits the process through `die`, and any other unexpected error exits it
        through `crash`. With `replaces_lost`, the directory must be empty, and the former one is declared lost. The
        bookie keeps a copy of the metadata in `copy`, which the caller must close after the bookie has stopped.

        Raises:
            BookieStartError: The bookie cannot start. The message gives the cause and the remedy.
            ListenError: The bookie cannot listen on its address.
            MetadataUnavailable: The metadata store is unavailable.
        """
        stack = Stack()
        try:
            store = await _open(settings, stack, open_store, lock, partial(is_declared_lost, metadata, keyspace))
            if replaces_lost:
                await replace_directory(store, metadata, keyspace, settings.id, settings.lease_s)
            is_reverted = refuses_old_metadata and await is_disk_behind(store, metadata, keyspace, settings.id)
            identity = await establish_identity(store, metadata, keyspace, settings.id, is_reverted=is_reverted)
            if refuses_old_metadata:
                await check_metadata_age(store, metadata, keyspace)
            await check_rack(store, metadata, keyspace, settings.id, settings.rack)
            await try_upgrade(store)
            bookie = cls(
                settings,
                store,
                identity,
                metadata,
                keyspace,
                registry or CollectorRegistry(),
                gauge or gauge_of(settings.data_dir),
                now_us,
                die,
                crash,
                http_address,
                certificate,
            )
            bookie._stack = stack
            if copy is not None:
                await bookie._keep_copy(copy, now_us)
            await bookie._start(serve, authorizer, refuses_old_metadata)
        except BaseException as error:
            if isinstance(error, StoreFailed):
                die(str(error))
            await stack.close()
            if isinstance(error, StoreFull):
                raise BookieStartError(f"{error}: free some space (directory=`{settings.data_dir}`)") from None
            raise
        return bookie

    async def stop(self) -> None:
        """Stops accepting calls, completes the queued calls, closes the store and ends the metadata session."""
        await self._stack.close()

    def local(self) -> LocalBookie:
        """Returns an in-process connection to this bookie, for the ledger layer of the same process."""
        bookie = LocalBookie(self.settings.id, self.handlers)
        bookie.metadata_copy, bookie.tables = self.metadata_copy, self._tables
        self._locals.append(bookie)
        return bookie

    @property
    def pacer(self) -> Pacer:
        return self.handlers.pacer

    @property
    def scrub_position(self) -> ScrubPosition:
        return ScrubPosition(self._store, self._save)

    @property
    def id(self) -> str:
        return self.settings.id

    @property
    def address(self) -> str:
        """The address of the gRPC service, or an empty string if the bookie has none and advertises none."""
        return self._address

    @property
    def state(self) -> BookieState:
        """The bookie's state.

        READ_ONLY takes precedence over DRAINING: both states keep new ledgers away, but a full disk needs an operator's
        attention.
        """
        if self._disk.state is BookieState.WRITABLE and self._drain.applies:
            return BookieState.DRAINING
        return self._disk.state

    @property
    def session(self) -> int | None:
        return self._registration.session if self._registration is not None else None

    def problems(self) -> list[str]:
        """Returns the reasons why the bookie is not fully usable, for /readyz."""
        problems = self.rollout_problems()
        if self._disk.is_log_disk_full:
            problems.append(f"the bookie is read-only: the disk of wal_dir is nearly full ({self.settings.wal_dir})")
        elif self._disk.state is BookieState.READ_ONLY:
            problems.append("the bookie is read-only: its disk is nearly full; free disk space or add bookies")
        return problems

    def rollout_problems(self) -> list[str]:
        """Returns the reasons why no other bookie should be stopped yet.

        A full disk is not such a reason, because counting it would block every upgrade until space is freed.
        """
        if self.session is None:
            return ["the bookie has no session in the metadata store: check that the store is reachable"]
        return []

    def registration_record(self) -> BookieRegistration:
        stored = self._store.usage()
        return BookieRegistration(
            bookie_id=self.settings.id,
            address=self._address,
            rack=self.settings.rack,
            node=self.settings.node,
            state=self.state,
            disk_free_bytes=self._disk.usage.free_bytes,
            disk_total_bytes=self._disk.usage.total_bytes,
            disk_stored_bytes=stored.stored_bytes + stored.log_bytes,
            disk_garbage_bytes=stored.garbage_bytes,
            disk_reserve_bytes=self._disk.move_reserve_bytes,
            disk_id=self._disk.usage.disk_id,
            ledger_floor=self.identity.incomplete_below,
            version=VERSION,
            features=BOOKIE_FEATURES,
            http_address=self._http_address,
            internal_address=self._internal_address,
            plain_metadata=self.settings.plain_metadata,
            port_risk=port_risk(self.settings),
            notices=self._notices(),
            gaps_known=self.identity.gaps_known,
            keep_deleted_s=int(self.deleted.keep_deleted_s),
            disk_kept_bytes=self.deleted.kept_bytes,
            undo_from_us=self.deleted.undo_from_us,
            history_from_us=self._history_from_us(),
            disk_full_in_s=self._disk_full_in_s(),
            unknown_copies=self.collector.unknown.copies,
            unknown_bytes=self.collector.unknown.size_bytes,
            unknown_uncounted=not self.collector.unknown.is_counted,
            unreached_by=self.unreached_by(),
            wal_disk_full=self._disk.is_log_disk_full,
            cordoned=self._cordon.applies,
            is_written=self.priority.idle_s < WRITTEN_S,
        )

    def room_bytes(self) -> int:
        """Returns how many bytes drains and rebalances may still copy to this bookie, as of its last write."""
        return self._disk.room_bytes

    def _disk_full_in_s(self) -> int:
        """Returns the forecast seconds until the disk is full, or 0 if it is full or not expected to fill up."""
        left_s = (
            self._forecast.gone_in_s(self._disk.left_bytes + self.deleted.kept_bytes) if self._disk.left_bytes else None
        )
        return 0 if left_s is None else max(1, int(left_s))

    @property
    def unknown_below(self) -> int:
        """The ledger id below which this bookie may lack entries that repair does not know about yet, or 0 if there is
        none.
        """
        return 0 if self.identity.gaps_known else self.identity.incomplete_below

    async def note_gaps(self) -> bool:
        """Durably records that every entry missing from this bookie has a copy task, which will restore it.

        Returns False if the call must be retried. Nothing is recorded if the cluster's metadata was deleted by mistake.
        Such metadata lists no ledgers, so it would wrongly appear that no entry is missing.
        """
        try:
            await self.collector.is_own_cluster()
        except MetadataError, DamagedRecord:
            return False
        if not await self._save(GAPS_KNOWN_BELOW, encode_counter(self.identity.incomplete_below)):
            return False
        self.identity = replace(self.identity, gaps_known=True)
        await self._report()
        return True

    async def check_disk(self) -> None:
        """Measures the disk. A state change, including one caused by a drain or a cordon, is registered immediately."""
        self._measure()
        self._forecast.add(self._loop.time(), self._disk.usage.free_bytes + self.deleted.kept_bytes)
        self._state_changed.clear()
        usage = self._store.usage()
        metrics = self._metrics
        metrics.disk_free_bytes.set(self._disk.usage.free_bytes)
        metrics.stored_bytes.set(usage.stored_bytes)
        metrics.kept_bytes.set(self.deleted.kept_bytes)
        metrics.garbage_bytes.set(usage.garbage_bytes)
        metrics.live_bytes.set(usage.stored_bytes - usage.garbage_bytes)
        metrics.extents.set(usage.extents)
        metrics.cordoned.set(self._cordon.applies)
        metrics.read_only.set(self._disk.state is BookieState.READ_ONLY)
        metrics.wal_disk_free_bytes.set(self._disk.log_usage.free_bytes)
        floor = self.identity.incomplete_below
        metrics.incomplete.set(floor > 0 and (not self.identity.gaps_known or self.is_refilling(floor)))
        if (before := self._registered) is None:
            return
        unreached_by, is_log_disk_full = self.unreached_by(), self._disk.is_log_disk_full
        if before.state is not self.state:
            # An operator starts and ends a drain, so only a full disk deserves a warning.
            report = log.warning if BookieState.READ_ONLY in (before.state, self.state) else log.info
            cause = {"full_disk": self.settings.wal_dir} if is_log_disk_full else {}
            report("the bookie's state changed", bookie=self.id, state=self.state.name, **cause)
        if set(unreached_by) - set(before.unreached_by):
            log.warning("brokers cannot reach this bookie", bookie=self.id, address=self._address, brokers=unreached_by)
        reported = before.state, before.unreached_by, before.wal_disk_full, bool(before.history_from_us)
        current = self.state, unreached_by, is_log_disk_full, bool(self._history_from_us())
        if reported != current or before.cordoned != self._cordon.applies:
            await self._report()

    def _history_from_us(self) -> int:
        return 0 if self.copy_follower is None else self.copy_follower.history_from_us

    async def collect(self) -> None:
        """Runs one round of garbage collection. The space of deleted ledgers is then freed in the background."""
        before = self.registration_record()
        moved = (await self.deleted.collect()).moved
        if _OF_DELETED(self.registration_record()) != _OF_DELETED(before):
            await self._report()
        self.space.collected(moved=moved)

    async def _start(self, serve_grpc: bool, authorizer: Authorizer | None, refuses_old_metadata: bool) -> None:
        self._measure()
        self._commits.start()
        self._stack.push("local callers", self._close_locals)
        self._stack.push("queue", self._commits.close)
        if refuses_old_metadata:
            await self._keep_watermark()
        self._stack.push("handlers", self.handlers.close)
        self._stack.push("tables", self._tables.close)
        if serve_grpc:
            await self._serve(authorizer)
        else:
            self._address = self.settings.advertised_address
        await self.check_disk()
        for name, order in (("drain", self._drain), ("cordon", self._cordon)):
            await order.follower.start()
            self._stack.push(name, order.follower.close)
        await self._register()
        if self.copy_follower is not None:
            self._spawn("metadata copy", self.copy_follower.run)
        if (eraser := self.deleted.eraser) is not None:
            await eraser.follower.start()
            self._stack.push("erasures", eraser.follower.close)
            self._spawn("eraser", eraser.run)
        self._spawn("disk", self._watch_disk)
        self._spawn("collector", self._collect_periodically)
        self._spawn("space", self.space.run)
        self._spawn("layout", partial(keep_trying_upgrade, self._store))
        log.info(
            "bookie started", bookie=self.id, address=self._address, incomplete_below=self.identity.incomplete_below
        )

    def _spawn(self, name: str, work: Callable[[], Awaitable[None]]) -> None:
        task = asyncio.create_task(self._run_task(name, work), name=f"bookie {self.id} {name}")
        self._stack.push(name, partial(_cancel, task))

    def _new_collector(self, now_us: Callable[[], int]) -> Collector:
        async def check_watermark() -> None:
            if self._watermark is not None:
                await self._watermark.check()

        async def check_copy() -> None:
            if self.copy_follower is not None:
                await self.copy_follower.check_current()

        parts = self._store, self._commits, self._metadata, self._keyspace, self._metrics, now_us
        instance_id = self.identity.cookie.instance_id
        return Collector(self.id, instance_id, *parts, check_watermark=check_watermark, check_copy=check_copy)

    async def _keep_watermark(self) -> None:
        watermark = Watermark(
            self._store, self._metadata, self._keyspace, self.identity.cookie, self._save, self._is_full
        )
        try:
            await watermark.check()
        except OldMetadata as error:
            raise BookieStartError(str(error)) from None
        except DamagedRecord as damage:
            raise BookieStartError(f"the watermark is damaged: {damage}; restore the metadata store") from None
        self._commits.on_marks = watermark.increase_soon
        self._watermark = watermark
        self._stack.push("last watermark", watermark.close)
        self._spawn("watermark", partial(watermark.run, self._crash))

    async def _keep_copy(self, copy: CopyStore, now_us: Callable[[], int]) -> None:
        disk = self._disk
        surroundings = Surroundings(
            now_us=now_us,
            history_s=lambda: self.deleted.keep_deleted_s,
            disk_bytes=lambda: 0 if disk.low else disk.usage.total_bytes,
            is_full=lambda: disk.full,
            touch=self._report,
        )
        instance_id = self.identity.cookie.instance_id
        follower = CopyFollower(copy, self._metadata, self._keyspace, self.id, instance_id, surroundings)
        await follower.prepare()
        self.copy_follower, self.metadata_copy = follower, CopyService(self.id, copy, follower.follows_store)
        await relink_merged(self.metadata_copy, self._metadata, self._keyspace, instance_id)
        self.handlers.wait_for_copy = follower.respond_to_probe
        self.metadata_copy.on_damage = follower.found_damage
        self.deleted.use_history(copy, self._purge)
        self._metrics.copied_revision.set_function(lambda: follower.revision)

    async def _purge(self) -> None:
        await self.space.purge()
        await self._report()

    def _is_full(self) -> bool:
        return self._conditions().full

    async def _save(self, name: str, value: bytes) -> bool:
        return not (await self._commits.control(SetRecord(name, value))).rejection

    async def _serve(self, authorizer: Authorizer | None) -> None:
        settings = self.settings
        cluster_id = self.identity.cookie.instance_id
        services = [BookieService(self.id, settings.cluster, self.handlers, self._status, cluster_id).service()]
        services += [] if self.metadata_copy is None else [self.metadata_copy.service()]
        if settings.listen:
            plain = await serve(
                services, settings.listen, authorizer=authorizer, per_host_max=settings.connections_per_host
            )
            self._stack.push("service", lambda: plain.stop(STOP_GRACE_S))
            host = settings.listen.rpartition(":")[0]
            self._address = settings.advertised_address or f"{host}:{plain.port}"
        if settings.internal_listen:
            assert self._certificate is not None, "internal_listen needs a certificate"
            port = InternalPort(settings.internal_listen, settings.internal_host, self._certificate)
            internal, self._internal_address = await port.serve(
                services, authorizer or certificates_only(settings.cluster), per_host_max=settings.connections_per_host
            )
            self._stack.push("internal service", lambda: internal.stop(STOP_GRACE_S))
            self._address = self._address or self._internal_address

    async def _register(self) -> None:
        key = self._keyspace.bookie(self.id)
        record = self.registration_record()
        self._registration = Registration(self._metadata, key, encode_bookie(record), self.settings.lease_s)
        self._registered = record
        self._stack.push("registration", self._registration.close)
        try:
            await self._registration.register()
        except IdInUse as error:
            raise BookieStartError(str(error)) from None

    async def _close_locals(self) -> None:
        for bookie in self._locals:
            bookie.close()

    async def _report(self) -> None:
        if self._registration is None:
            return
        record = self.registration_record()
        try:
            await self._registration.update(encode_bookie(record))
        except MetadataError as error:
            log.warning("cannot update the registration, trying again later", bookie=self.id, reason=str(error))
        else:
            self._registered = record

    def _notices(self) -> tuple[str, ...]:
        failing = (
            f'the background task "{name}" keeps failing: read the log of this bookie ({error[:300]})'
            for name, error in sorted(self.failing_tasks().items())
        )
        return (
            *failing,
            *self.space.notices(),
            *memory_notices(self.settings),
            *(() if self.copy_follower is None else self.copy_follower.notices()),
            *(() if self._certificate is None else self._certificate.notices()),
        )

    async def _watch_disk(self) -> None:
        loop = self._loop
        report_at = loop.time() + DISK_REPORT_S
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(DISK_CHECK_S):
                    await self._state_changed.wait()
            await self.check_disk()
            usage = self._disk.usage
            reported_bytes = usage.free_bytes if self._registered is None else self._registered.disk_free_bytes
            has_changed = abs(usage.free_bytes - reported_bytes) > DISK_REPORT_CHANGE * usage.total_bytes
            if has_changed or loop.time() >= report_at:
                report_at = loop.time() + DISK_REPORT_S
                await self._report()

    async def _collect_periodically(self) -> None:
        interval_s, loop = self.settings.gc_interval_s, self._loop
        collected_at = loop.time()
        while True:
            await asyncio.sleep(min(interval_s, FULL_GC_INTERVAL_S))
            pause_s = interval_s * self.collector.intervals_apart(self._disk.usage)
            is_due = loop.time() - collected_at >= pause_s - FULL_GC_INTERVAL_S / 2
            if is_due or self.deleted.needs_pass or self._disk.state is BookieState.READ_ONLY:
                await self.collect()
                collected_at = loop.time()

    async def _run_task(self, name: str, work: Callable[[], Awaitable[None]]) -> None:
        """Runs a background task, and exits the process if the task fails unexpectedly."""
        try:
            await work()
        except Exception as error:
            log.exception("a task of the bookie failed", bookie=self.id, task=name)
            end = self._die if may_be_of_the_disk(error) else self._crash
            end(f"the task `{name}` failed: error=`{error}`")

    def _conditions(self) -> Conditions:
        # The disk may have filled up since the last measurement, and a write that runs out of space suspends the store.
        held_bytes, now = self._commits.held_bytes, self._loop.time()
        self._unmeasured_bytes += held_bytes
        if self._unmeasured_bytes > GROUP_BYTES_MAX or now >= self._measured_at + MEASUREMENT_S:
            before = self._disk.state
            self._measure()
            self._unmeasured_bytes = held_bytes
            if self._disk.state is not before:
                self._state_changed.set()
        disk = self._disk
        return Conditions(
            floor=self.identity.incomplete_below,
            read_only=disk.state is _READ_ONLY,
            full=disk.full,
            collecting=self.collector.collecting,
            low=disk.low,
        )

    def _measure(self) -> None:
        usage, shortage = self._gauge(), self._store.shortage
        if shortage.borrowed_bytes:
            usage = replace(usage, free_bytes=max(0, usage.free_bytes - shortage.borrowed_bytes))
        self._disk.update(usage, self._log_gauge(), is_suspended=shortage.is_suspended)
        self._measured_at = self._loop.time()
        self._unmeasured_bytes = 0

    def _is_incomplete(self, ledger_id: int) -> bool:
        return ledger_id < self.identity.incomplete_below

    def _read_conditions(self, ledger_id: int) -> ReadConditions:
        return ReadConditions(self._is_incomplete(ledger_id), ledger_id in self.collector.collecting)

    def _status(self, ledgers: int) -> pb.StatusResponse:
        usage = self._store.usage()
        return pb.StatusResponse(
            bookie_id=self.id,
            state=self.state.value,  # type: ignore[arg-type]
            disk_free_bytes=self._disk.usage.free_bytes,
            disk_total_bytes=self._disk.usage.total_bytes,
            stored_bytes=usage.stored_bytes,
            garbage_bytes=usage.garbage_bytes,
            ledgers=ledgers,
            limbo=self.identity.incomplete_below > 0,
        )


async def _open(
    settings: BookieSettings,
    stack: Stack,
    open_store: OpenStore | None,
    lock: Callable[[Path], Lock],
    is_disk_lost: Callable[[str], Awaitable[bool]],
) -> EntryStore:
    """Locks the data directory and opens the store in it. Raises BookieStartError."""
    directory = settings.data_dir
    open_store = open_store or partial(ResumingStore.open, wal_dir=Path(settings.wal_dir) if settings.wal_dir else None)
    try:
        held = lock(directory)
    except DirectoryInUse as error:
        raise BookieStartError(
            f"another process uses the data directory: {error}; stop it or choose another directory"
        ) from None
    except OSError as error:
        raise BookieStartError(
            f"the data directory cannot be used: {error.strerror}; choose another one (directory=`{directory}`)"
        ) from None

    async def unlock() -> None:
        held.close()

    stack.push("lock", unlock)
    try:
        try:
            store = await open_store(directory / "store", settings.memory_bytes)
        except WalLost:
            if not await is_disk_lost(settings.id):
                raise
            declare_lost(directory / "store")
            store = await open_store(directory / "store", settings.memory_bytes)
    except WalUnusable as error:
        raise BookieStartError(str(error).replace("forget-disk ID", f"forget-disk {settings.id}")) from None
    except StoreDamaged as damage:
        raise BookieStartError(
            f"the store is damaged: {damage}; if other bookies hold the data, move {directory} away, run `magnetar "
            f"bookies forget-disk {settings.id}` and start again (standalone: --repair-bookie {settings.id}); "
            "otherwise restore it from a backup"
        ) from None
    except StoreUnopenable as error:
        raise BookieStartError(f"the store cannot be opened: {error}; remove the cause and start again") from None
    stack.push("store", store.close)
    return store


async def _cancel(task: asyncio.Task[None]) -> None:
    task.cancel()
    await asyncio.wait([task])
