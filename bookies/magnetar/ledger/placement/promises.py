"""Compares the copies of ledgers with those that the policies of their topics promise.

A ledger has as many copies of each entry as its write quorum, which was that of the policy when the ledger was created.
It is *below its policy* if the policy's write quorum is higher now. A rebalance then adds copies, unless the ledger is
striped: another member would change every write set of such a ledger. No ledger ever loses a copy to a lower policy.

Pure: this module does no I/O.
"""

from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass, field

from magnetar.metadata.model.records import LedgerRecord, LedgerState, Replicas


@dataclass(frozen=True, slots=True)
class Promises:
    """The replicas that the policies demand.

    Attributes:
        by_shard: The replicas of each shard. A shard that is missing here demands none.
        undecided: The shards that inherit the brokers' default, if the brokers disagree about it or none is running.
            They get no further copies, because those could never be removed again.
    """

    by_shard: Mapping[int, Replicas] = field(default_factory=dict)
    undecided: Collection[int] = frozenset()

    def missing(self, shard_id: int, write_quorum: int) -> int:
        """Returns how many copies a ledger of the shard lacks if it has this write quorum."""
        wanted = self.by_shard.get(shard_id)
        return 0 if wanted is None else max(0, wanted.write_quorum - write_quorum)

    def to_add(self, record: LedgerRecord) -> Replicas | None:
        """Returns the replicas of the ledger's policy if a copy should be added to the closed ledger, or else None."""
        is_possible = not record.is_striped and record.shard_id not in self.undecided
        return (
            self.by_shard[record.shard_id]
            if is_possible and self.missing(record.shard_id, record.write_quorum)
            else None
        )

    def may_need_copy(self, record: LedgerRecord) -> bool:
        """Returns whether the ledger may get another copy, now or once the brokers' default is known."""
        is_below = record.shard_id in self.undecided or self.missing(record.shard_id, record.write_quorum) > 0
        return is_below and not record.is_striped

    def demands_less(self, before: Promises) -> bool:
        """Returns whether copies that were planned for `before` may no longer be wanted."""
        return any(
            (shard in self.undecided and shard not in before.undecided)
            or (shard in before.by_shard and wanted.write_quorum < before.by_shard[shard].write_quorum)
            for shard, wanted in self.by_shard.items()
        )


ReadPromises = Callable[[], Awaitable[Promises]]
"""Reads the policies of all topics. Raises MetadataUnavailable or DamagedRecord."""


async def no_promises() -> Promises:
    return Promises()


@dataclass(slots=True)
class Shortfall:
    """Counts the ledgers that are below their policy.

    Attributes:
        single: Those of them that have only one copy.
        striped: Those that cannot get further copies.
        open: Those that are not closed, and whose size is therefore unknown.
        size_bytes: The size of one copy of each.
        missing_bytes: The size of all their missing copies.
    """

    ledgers: int = 0
    single: int = 0
    striped: int = 0
    open: int = 0
    size_bytes: int = 0
    missing_bytes: int = 0

    def count(self, promises: Promises, record: LedgerRecord) -> None:
        self.count_like(promises, record, record.shard_id, record.length)

    def count_like(self, promises: Promises, template: LedgerRecord, shard_id: int, length: int) -> None:
        """Counts a ledger of this shard and size, which has the state and the quorums of the template."""
        if missing := promises.missing(shard_id, template.write_quorum):
            self.ledgers += 1
            self.single += template.write_quorum == 1
            self.striped += template.is_striped
            self.open += template.state is not LedgerState.CLOSED
            self.size_bytes += length
            self.missing_bytes += missing * length
