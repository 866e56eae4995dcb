"""The health findings about racks and placement policies.

Pure: this module does no I/O.
"""

from collections import Counter
from collections.abc import Collection
from operator import attrgetter

from magnetar.broker.health.storage_risks import StorageRisks, confirms_alone
from magnetar.catalog.placement import CLUSTER, ReplicationsInUse, bookies_needed
from magnetar.ledger.placement.ensemble import could_gain_rack, members_possible, racks_of
from magnetar.metadata.model.racks import has_quorum_in_one_rack
from magnetar.metadata.model.records import BookieRegistration, BookieState, LedgerRecord, LedgerState
from magnetar.node.wording import number_of


class RackFindings:
    """Compares the bookies and the ledgers, which are passed in by group, with the placement policies."""

    def __init__(self, bookies: Collection[BookieRegistration], in_use: ReplicationsInUse) -> None:
        self._bookies = bookies
        self._racks = racks_of(bookies)
        self._writable = [bookie for bookie in bookies if bookie.state is BookieState.WRITABLE]
        self._in_use = in_use
        self._risks = StorageRisks(bookies, in_use)
        self._open_lacking: Counter[str] = Counter()
        self._unprotected: Counter[str] = Counter()

    def ledgers(self, record: LedgerRecord, shards: Collection[int]) -> None:
        """Checks the ledgers that are placed like this one. `shards` has the shard of each."""
        if record.state is LedgerState.OPEN and could_gain_rack(record, self._bookies):
            where = "on fewer hosts" if self._risks.hosts.could_spread(record) else "in fewer racks"
            self._open_lacking[where] += len(shards)
        self._risks.ledgers(record, len(shards))
        strict = self._in_use.strict_shards
        if strict and has_quorum_in_one_rack(record, self._racks):
            self._unprotected.update(strict[shard] for shard in shards if shard in strict)

    def problems(self) -> list[str]:
        """Describes the policies for which there are too few bookies.

        A shortage of bookies for the cluster's default ensemble size is not described here, because `Findings` reports
        it.
        """
        found = []
        for wanted, scope in self._in_use.scopes.items():
            possible = members_possible(self._writable, wanted.rack_members_max)
            missing = wanted.replicas.ensemble_size - possible
            if missing > 0 and (wanted.rack_members_max or scope != CLUSTER):
                found.append(
                    f"new ledgers of {scope} need {bookies_needed(wanted)}, but there are only {possible}: start "
                    f"{missing} more, or change the policy"
                )
        return found

    def notices(self) -> list[str]:
        found = self._quorums_in_one_rack() + self._risks.notices()
        for where, ledgers in sorted(self._open_lacking.items()):
            found.append(
                f"{number_of(ledgers, 'open ledger')} {where} than possible: wait a minute for the brokers to "
                "continue in new ledgers"
            )
        return found + [
            f"topic {topic} has strict placement, but one rack may hold an ack quorum of "
            f"{number_of(ledgers, 'older ledger')}: give every bookie a rack and see `magnetar rebalance plan`, or "
            "wait until retention deletes these ledgers"
            for topic, ledgers in self._unprotected.most_common()
        ]

    def _quorums_in_one_rack(self) -> list[str]:
        """Describes the policies under which one rack unavoidably holds an ack quorum of each new ledger.

        Nothing is reported for a single rack or an ack quorum of 1, where no protection can be expected.
        """
        sizes = Counter(bookie.rack for bookie in self._writable)
        found = []
        for wanted, scope in self._in_use.scopes.items():
            replicas = wanted.replicas
            if wanted.rack_members_max or len(sizes) < 2 or replicas.ack_quorum < 2:
                continue
            if confirms_alone(self._writable, replicas, attrgetter("rack")):
                then = "and set the policy --racks strict"
                if replicas.ensemble_size > replicas.write_quorum:  # Strict placement would be refused.
                    then = "or lower the ensemble size to the write quorum"
                higher = " or raise the ack quorum" if replicas.ack_quorum < replicas.write_quorum else ""
                found.append(
                    f"one rack alone can confirm messages of {scope}, so the loss of that rack can lose them: add "
                    f"bookies in another rack{higher}, {then} (replicas=`{replicas}` racks=`{len(sizes)}`)"
                )
        return found
