"""The health notices about what the loss of one host or one bookie would do, and about bookies in maintenance.

Pure: this module does no I/O.
"""

from collections import Counter
from collections.abc import Callable, Collection
from datetime import UTC, datetime
from operator import attrgetter

from magnetar.catalog.placement import ReplicationsInUse
from magnetar.ledger.placement.ensemble import choose_ensemble, hosts_of
from magnetar.ledger.placement.replication import Replication
from magnetar.metadata.model.records import (
    BookieRegistration,
    BookieState,
    LedgerRecord,
    LedgerState,
    Loss,
    RepairSettings,
    Replicas,
    write_sets,
)
from magnetar.node.wording import number_of
from magnetar.repair.space import shortage_without_one

NAMED_BOOKIES_MAX = 5


class StorageRisks:
    """Compares the bookies and the ledgers, which are passed in by group, with the hosts and the disks."""

    def __init__(self, bookies: Collection[BookieRegistration], in_use: ReplicationsInUse) -> None:
        self._bookies = {one.bookie_id: one for one in bookies if one.state is not BookieState.DRAINING}
        self.hosts = hosts_of(self._bookies.values())
        self._in_use = in_use
        self._lacking_hosts = 0

    def ledgers(self, record: LedgerRecord, count: int) -> None:
        if record.state is LedgerState.CLOSED and self.hosts.could_spread(record):
            self._lacking_hosts += count

    def notices(self) -> list[str]:
        found = [*self._quorums_on_one_host(), *self._shortage()]
        if self._lacking_hosts:
            found.append(
                f"{number_of(self._lacking_hosts, 'closed ledger')} on fewer hosts than possible: `magnetar rebalance "
                "plan` shows the moves that spread them, which automatic balancing also makes"
            )
        return found

    def _quorums_on_one_host(self) -> list[str]:
        """Nothing is reported for a single host or an ack quorum of 1, where no protection can be expected."""
        usable = [self._bookies[name] for name in self.hosts.targets]
        hosts = len({one.host for one in usable})
        found = []
        for wanted, scope in self._in_use.scopes.items():
            replicas = wanted.replicas
            if hosts > 1 and replicas.ack_quorum > 1 and confirms_alone(usable, replicas, attrgetter("host")):
                is_striped = replicas.ensemble_size > replicas.write_quorum
                risk = "can lose confirmed messages" if is_striped else "stops their shards until you accept a loss"
                found.append(
                    f"one host holds an ack quorum of the open segments of {scope}, so the loss of that host {risk}: "
                    f"add a bookie on another host (replicas=`{replicas}` hosts=`{hosts}`)"
                )
        return found

    def _shortage(self) -> list[str]:
        """Without a spare bookie nothing is repaired, however much space there is, so nothing is reported."""
        short_bytes, bookie = shortage_without_one(self._bookies)
        if not short_bytes or len(self._bookies) <= self._in_use.of_cluster.replicas.ensemble_size:
            return []
        size = f"{short_bytes / (1 << 30):,.1f} GiB" if short_bytes >> 30 else f"{short_bytes / (1 << 20):,.1f} MiB"
        return [
            f"the data would not fit without bookie {bookie}: if it is lost, {size} cannot be repaired; add a bookie "
            "or disk space, or shorten the retention"
        ]


class _FirstChoice:
    """Replaces randomness, so that a notice does not come and go."""

    def random(self) -> float:
        return 0.0


def confirms_alone(
    bookies: Collection[BookieRegistration], replicas: Replicas, place_of: Callable[[BookieRegistration], str]
) -> bool:
    """Returns whether a new ledger on these bookies has a write set with an ack quorum in one rack, or on one host."""
    if replicas.write_quorum < replicas.ensemble_size <= len(bookies):
        quorum, by_id = Replication(replicas).quorum, {one.bookie_id: one for one in bookies}
        ensemble = choose_ensemble(quorum, list(bookies), max(one.ledger_floor for one in bookies), _FirstChoice())
        sets = write_sets(tuple(place_of(by_id[name]) for name in ensemble), replicas.write_quorum)
        return any(max(Counter(members).values()) >= replicas.ack_quorum for members in sets)
    sizes = Counter(map(place_of, bookies)).values()
    return sum(min(size, replicas.ack_quorum - 1) for size in sizes) < min(replicas.ensemble_size, len(bookies))


def only_host_left(bookies: Collection[BookieRegistration], losses: Collection[Loss]) -> list[str]:
    """Returns a notice if messages are confirmed on one host, because no bookie of the other hosts can be used."""
    targets = hosts_of(bookies).targets
    usable = [one for one in bookies if one.bookie_id in targets]
    if len(usable) < 2 or len(hosts := {one.host for one in usable}) > 1:
        return []
    machines = {one.address.rpartition(":")[0] for one in usable}
    away = {one.bookie_id for one in bookies if one.host not in hosts and one.state is not BookieState.DRAINING}
    away.update(loss.bookie_id for loss in losses if loss.address and loss.address.rpartition(":")[0] not in machines)
    if not away:
        return []
    return [
        f"host {usable[0].host} confirms messages alone, so its loss can lose them: bring back a bookie on another "
        f"host (unusable=`{', '.join(sorted(away)[:NAMED_BOOKIES_MAX])}`)"
    ]


def in_maintenance(settings: RepairSettings, now_us: int) -> list[str]:
    return [
        f"bookie {bookie} is in maintenance until {datetime.fromtimestamp(until_us / 1e6, UTC):%Y-%m-%d %H:%M} UTC, so "
        f"repair waits for it: end that with `magnetar bookies maintenance {bookie} --end`"
        for bookie, until_us in settings.in_maintenance(now_us).items()
    ]
