"""A model of brokers, shards and disks around the real `CurrentEnsembles`, which runs a month in minutes.

A disk has a bandwidth and a duration of its fsync. A shard writes what it is offered, unless one of its disks cannot
take that. Segments end by size and age as in a broker, and are deleted after the retention.
"""

import random
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from itertools import count

from magnetar.ledger.ensembles.current import CurrentEnsembles, OpenLedger
from magnetar.ledger.placement.ensemble import NO_PREFERENCE, choose_ensemble
from magnetar.ledger.placement.replication import Replication
from magnetar.ledger.transport.bookie_rpc import SMALL_COMMIT_BYTES, DiskLoad
from magnetar.managed_log.segments.chain import segment_bytes_for
from magnetar.metadata.model.records import BookieRegistration, Replicas

HOUR, DAY = 3600, 86400
SEGMENT_BYTES = 64 << 20
SEEN_AFTER_S = 5
THREE_COPIES = Replication(Replicas(3, 3, 2))


@dataclass
class Bookie:
    name: str
    rack: str = ""
    size_bytes: int = 1 << 40
    bytes_per_s: float = 200e6
    sync_s: float = 0.002
    round_trip_s: float = 0.001
    host: str = ""
    disk: str = ""
    """Bookies with the same disk share its bandwidth."""
    cordoned: bool = False
    reports: bool = True
    rate: float = 0.0
    by_hour: Counter = field(default_factory=Counter)
    """The stored bytes by the hour in which they were written."""
    stored_bytes: float = 0.0

    def registration(self):
        return BookieRegistration(
            self.name,
            f"{self.name}:3181",
            self.rack,
            disk_free_bytes=int(self.size_bytes - self.stored_bytes),
            disk_total_bytes=self.size_bytes,
            disk_stored_bytes=int(self.stored_bytes),
            cordoned=self.cordoned,
            node=self.host,
        )

    def store(self, size_bytes, hour):
        self.by_hour[hour] += size_bytes
        self.stored_bytes += size_bytes


@dataclass
class Shard:
    shard_id: int
    offered: float
    replication: Replication = THREE_COPIES
    members: tuple = ()
    rate: float = 0.0
    is_full: bool = False
    open_bytes: float = 0.0
    open_s: float = 0.0
    written_bytes: float = 0.0


@dataclass
class Broker:
    core: CurrentEnsembles
    shards: list
    delay_s: float = 0.0
    """How late the broker notices a response."""

    def bookies_in_use(self):
        return {name for shard in self.shards if shard.rate for name in shard.members}


class Model:
    def __init__(
        self, bookies, offered, *, seed=0, step_s=1.0, retention_s=7 * DAY, is_random=False, segment_bytes=SEGMENT_BYTES
    ):
        """`offered` has the bytes per second of each shard of each broker. `is_random` places as release 0.5.0 does."""
        self.rng, self.step_s, self.retention_s, self.is_random = random.Random(seed), step_s, retention_s, is_random
        self.bookies = {bookie.name: bookie for bookie in bookies}
        self.segment_bytes, ids = segment_bytes, count(1)
        self.brokers = [
            Broker(CurrentEnsembles(self.rng, segment_bytes), [Shard(next(ids), rate) for rate in rates])
            for rates in offered
        ]
        self.now, self.factor, self.segments, self.written_bytes = 0.0, 1.0, 0.0, 0.0
        self.moves = Counter()
        self._ledger_ids = count(1)
        self._registered = []
        self._offered_share = {}

    @property
    def shards(self):
        return [shard for broker in self.brokers for shard in broker.shards]

    @property
    def rate(self):
        return sum(shard.rate for shard in self.shards)

    def add(self, *bookies):
        self.bookies.update((bookie.name, bookie) for bookie in bookies)

    def run(self, seconds):
        for _ in range(round(seconds / self.step_s)):
            self.step()
        return self

    def step(self):
        self._registered, loads = self._reports()
        for broker in self.brokers:
            before = [shard.members for shard in broker.shards]
            if not self.is_random:
                self._review(broker, loads)
            for shard in broker.shards:
                if shard.offered and (shard.is_full or not shard.members):
                    self._place(broker, shard)
            if self.step_s > SEEN_AFTER_S:
                self._show_changes(broker, before, loads)
        self._write()
        self.now += self.step_s
        for bookie in self.bookies.values():
            for hour in [hour for hour in bookie.by_hour if (hour + 1) * HOUR + self.retention_s <= self.now]:
                bookie.stored_bytes -= bookie.by_hour.pop(hour)

    def _reports(self):
        """Returns the registrations and the loads as the brokers see them."""
        loads = {name: self._loads(bookie) for name, bookie in self.bookies.items()}
        return [bookie.registration() for bookie in self.bookies.values()], loads

    def _loads(self, bookie):
        """Returns the bookie's report without a test commit and with one."""
        if not bookie.reports:
            return None, None
        used = self._offered_share.get(bookie.disk or bookie.name, 0.0)
        commit_s = min(max(0.5, bookie.sync_s), bookie.sync_s / max(1e-9, 1 - used)) if bookie.rate else 0.0
        busy = min(1.0, max(used, bookie.rate / 1000 * bookie.sync_s)) if bookie.rate else 0.0
        tested = DiskLoad(busy, round(bookie.rate), commit_s, bookie.sync_s)
        is_small = 0 < bookie.rate * commit_s <= SMALL_COMMIT_BYTES
        return tested if is_small else tested._replace(sync_s=None), tested

    def _show_changes(self, broker, before, loads):
        """Lets the brokers that decide later in a long step see where this one writes now."""
        for shard, members in zip(broker.shards, before, strict=True):
            for name in set(members) ^ set(shard.members):
                bookie = self.bookies[name]
                bookie.rate = max(0.0, bookie.rate + shard.rate * _part(shard) * (-1 if name in members else 1))
                loads[name] = self._loads(bookie)

    def _review(self, broker, loads):
        core = broker.core
        core.follow(self._registered)
        for name, bookie in self.bookies.items():
            load = loads[name][core.conditions.needs_tests]
            core.conditions.responded(name, load, bookie.round_trip_s + broker.delay_s)
        shards = {shard.shard_id: shard for shard in broker.shards if shard.members}
        ledgers = [OpenLedger(key, False, one.members, one.replication, one.rate) for key, one in shards.items()]
        for ledger, reason in core.review(ledgers, self.now):
            self.moves[reason] += 1
            self._place(broker, shards[ledger.shard_id])

    def _place(self, broker, shard):
        shard.members = choose_ensemble(
            shard.replication.quorum,
            self._registered,
            next(self._ledger_ids),
            self.rng,
            rack_members_max=shard.replication.rack_members_max,
            preference=NO_PREFERENCE if self.is_random else broker.core.preference(shard.shard_id),
        )
        broker.core.placed(shard.shard_id, shard.members, shard.open_bytes * _part(shard))
        shard.is_full, shard.open_bytes, shard.open_s = False, 0.0, 0.0
        self.segments += 1

    def _write(self):
        shards, bookies = [shard for shard in self.shards if shard.members], self.bookies
        self._offered_share = used = defaultdict(float)
        for shard in shards:
            for name in shard.members:
                used[bookies[name].disk or name] += (
                    shard.offered * self.factor * _part(shard) / bookies[name].bytes_per_s
                )
        for bookie in bookies.values():
            bookie.rate = 0.0
        for shard in shards:
            shard.rate = shard.offered * self.factor / max(1.0, *(used[bookies[n].disk or n] for n in shard.members))
            for name in shard.members:
                bookies[name].rate += shard.rate * _part(shard)
            self._grow(shard)
        for broker in self.brokers:
            for shard in broker.shards:
                broker.core.wrote(shard.members, shard.rate * _part(shard) * self.step_s)
        for bookie in bookies.values():
            if bookie.rate:
                bookie.store(bookie.rate * self.step_s, int(self.now // HOUR))
                self.written_bytes += bookie.rate * self.step_s

    def _grow(self, shard):
        shard.open_bytes += shard.rate * self.step_s
        shard.written_bytes += shard.rate * self.step_s
        shard.open_s += self.step_s
        retained = shard.written_bytes * min(1.0, self.retention_s / (self.now + self.step_s))
        full = max(shard.open_bytes / segment_bytes_for(int(retained), self.segment_bytes), shard.open_s / HOUR)
        if full >= 1:
            self.segments += full - 1
            shard.is_full = True


def _part(shard):
    return shard.replication.replicas.write_quorum / shard.replication.replicas.ensemble_size
