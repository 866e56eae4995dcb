"""Checks a broker's clock regularly (`clock.py`), and reports the result in `cluster health`, metrics and the log."""

import asyncio
from collections.abc import Callable
from contextlib import suppress

import structlog
from prometheus_client import CollectorRegistry, Gauge

from magnetar.broker.health.clock import ClockCheck, Reading
from magnetar.ledger.transport.bookie_rpc import Bookies
from magnetar.ledger.transport.probe import read_clock
from magnetar.metadata.model.codec import decode_counter, encode_counter
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import MetadataError, MetadataStore, Put
from magnetar.node.settings import BrokerSettings

CHECK_S = 10.0
"""Interval between checks."""

RESPONSE_S = 1.0
"""Timeout for reading a bookie's clock."""

CHECKPOINT_S = 600.0
"""Interval at which a single host stores the time that it trusts."""

log = structlog.get_logger("magnetar.broker")


class ClockMetrics:
    """The gauges that report the result of the clock check."""

    def __init__(self, registry: CollectorRegistry) -> None:
        paused = "1 while the broker does not trust its clock, and so deletes and expires nothing by age"
        self.paused = Gauge("magnetar_broker_expiry_paused", paused, registry=registry)
        offset = "How far the broker's clock is ahead of the bookies' clocks, or how far it jumped on a single host"
        self.offset = Gauge("magnetar_broker_clock_offset_seconds", offset, registry=registry)


class ClockTask:
    """The clock of a broker's logs.

    Args:
        wall_us: Reads the wall clock.
    """

    def __init__(
        self,
        *,
        settings: BrokerSettings,
        store: MetadataStore,
        keyspace: Keyspace,
        bookies: Bookies,
        registry: CollectorRegistry,
        wall_us: Callable[[], int],
    ) -> None:
        self._broker_id = settings.id
        self._store = store
        self._key = keyspace.clock()
        self._bookies = bookies
        self._wall_us = wall_us
        self._steady_s = asyncio.get_running_loop().time
        self._is_on = settings.clock_tolerance_s > 0
        self._check = ClockCheck(round(settings.clock_tolerance_s * 1e6))
        self._checking = asyncio.Lock()
        self._has_checkpoint = False
        self._checkpoint_at = 0.0
        self._was_trusted = True
        metrics = ClockMetrics(registry)
        metrics.paused.set_function(lambda: not self.is_trusted())
        metrics.offset.set_function(lambda: self._check.offset_us / 1e6)

    def now_us(self) -> int:
        """Returns the time with which to stamp messages."""
        return self._check.time_us(self._wall_us(), self._steady_us())

    def is_trusted(self) -> bool:
        """Returns whether data may be deleted or expired by its age."""
        return not self._is_on or self._check.is_trusted(self._wall_us(), self._steady_us())

    async def start(self) -> None:
        """Checks the clock for the first time. Call this before any shard is opened. Raises MetadataError."""
        if self._is_single_host() and (stored := await self._store.get(self._key)) is not None:
            self._has_checkpoint = True
            if self._is_on:
                self._check.resume(decode_counter(stored.value), self._wall_us(), self._steady_us())
        await self.check()
        await self._store_checkpoint()

    async def round(self) -> None:
        await self.check()
        await self._store_checkpoint()

    async def check(self) -> None:
        """Compares the clock with its witnesses now."""
        if not self._is_on:
            return
        async with self._checking:
            if self._is_single_host():
                self._check.compare_with_past(self._wall_us(), self._steady_us())
            else:
                await self._compare_with_bookies()
        was_trusted, self._was_trusted = self._was_trusted, self.is_trusted()
        if was_trusted and not self._was_trusted:
            # Bookies that do not respond are no reason for a warning. They are normal while a cluster starts, and
            # `cluster health` reports them.
            is_suspect = self._check.differing or self._check.hold_left_us(self._steady_us())
            report = log.warning if is_suspect else log.info
            report("the clock is not confirmed, so nothing expires by age", offset_us=self._check.offset_us)
        elif self._was_trusted and not was_trusted:
            log.info("the clock is confirmed, so data expires by age again")

    def problems(self) -> list[str]:
        """Returns the health problem of a broker whose clock differs from the bookies' clocks."""
        if self.is_trusted() or not self._check.differing:
            return []
        return [
            f"the clock of broker {self._broker_id} is {self._offset('ahead of', 'behind')} {self._differing()}, so "
            "the broker deletes and expires nothing by age: synchronise the clocks"
        ]

    def notices(self) -> list[str]:
        """Returns the health notices about a jump, an unconfirmed clock, or a minority of bookies that differs."""
        if self.is_trusted():
            differs = f"its clock differs from {self._differing()}: synchronise the clocks"
            return [differs] if self._check.differing else []
        if left_us := self._check.hold_left_us(self._steady_us()):
            return [
                f"the clock moved {self._offset('forward', 'back')}, by a jump or while the server was stopped, so "
                f"nothing is deleted or expired by age for another {_duration(left_us)}: correct the clock if it is "
                "wrong; otherwise wait, or restart once with --set clock_tolerance_s=0"
            ]
        unknown = "too few bookies have confirmed its clock, so nothing expires by age: check the bookies"
        return [unknown] if self._bookies.registered() and not self._check.differing else []

    def _steady_us(self) -> int:
        return int(self._steady_s() * 1e6)

    def _is_single_host(self) -> bool:
        """Returns whether all bookies run in this process. Such bookies have no address."""
        bookies = self._bookies.registered()
        return bool(bookies) and not any(bookie.address for bookie in bookies)

    async def _compare_with_bookies(self) -> None:
        names = [bookie.bookie_id for bookie in self._bookies.registered()]
        readings: dict[str, Reading] = {}

        async def read(name: str) -> None:
            sent_us = self._steady_us()
            time_us = await read_clock(self._bookies, name, RESPONSE_S)
            if time_us:
                readings[name] = Reading(time_us - self._steady_us(), time_us - sent_us)

        await asyncio.gather(*map(read, names))
        self._check.compare(readings, len(names) - len(readings), self._wall_us(), self._steady_us())

    async def _store_checkpoint(self) -> None:
        """Stores the trusted time of a single host.

        If the clock check is turned off, the time is stored only if an earlier one was stored.
        """
        is_wanted = self._has_checkpoint or (self._is_on and self._is_single_host())
        if is_wanted and self._steady_s() >= self._checkpoint_at and self.is_trusted():
            with suppress(MetadataError):  # The next check tries again.
                await self._store.txn([], [Put(self._key, encode_counter(self._wall_us()))])
                self._checkpoint_at = self._steady_s() + CHECKPOINT_S

    def _offset(self, ahead: str, behind: str) -> str:
        return f"{_duration(abs(self._check.offset_us))} {ahead if self._check.offset_us > 0 else behind}"

    def _differing(self) -> str:
        names = self._check.differing
        return f"{'that of bookie' if len(names) == 1 else 'those of bookies'} {', '.join(names)}"


def _duration(time_us: int) -> str:
    seconds = time_us / 1e6
    for unit, unit_s in (("days", 86400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * unit_s:
            return f"{seconds / unit_s:.0f} {unit}"
    return f"{seconds:.0f} s"
