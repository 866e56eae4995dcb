"""The health notices about ledgers that have fewer copies than their topic's policy demands.

They are notices and not problems. A problem would block the rolling upgrade that brings the remedy.

Pure: this module does no I/O.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field

from magnetar.broker.health.summaries import LedgerSummary, Summaries
from magnetar.catalog.placement import promised_by
from magnetar.catalog.policy import policy_of
from magnetar.ledger.placement.promises import Promises, Shortfall
from magnetar.metadata.model.records import Policy, Replicas
from magnetar.node.wording import NAMED_MAX, number_of


def promises_in(summaries: Summaries, policies: Mapping[str, Policy], defaults: Collection[Replicas]) -> Promises:
    """Returns the replicas that the topics in the summaries demand. Each template is examined once."""
    by_template: dict[int, Replicas | None] = {}
    by_shard: dict[int, Replicas] = {}
    undecided: set[int] = set()
    for shard in summaries.shards:
        if (template := summaries.topics.get(shard.topic)) is not None and not template.deleting:
            if id(template) not in by_template:
                by_template[id(template)] = promised_by(template, policies, defaults)
            if (replicas := by_template[id(template)]) is not None:
                by_shard[shard.shard_id] = replicas
            if len(defaults) > 1 and policy_of(template, policies).placement.replicas is None:
                undecided.add(shard.shard_id)
    return Promises(by_shard, undecided)


@dataclass(slots=True)
class CopyFindings:
    """Compares the ledgers with the policies.

    Attributes:
        defaults: The default replicas that the brokers have registered.
        is_balancing: Whether automatic balancing is on.
        shards: The shards that have a ledger below its policy.
    """

    promises: Promises = field(default_factory=Promises)
    defaults: Collection[Replicas] = ()
    is_balancing: bool = True
    shortfall: Shortfall = field(default_factory=Shortfall)
    shards: set[int] = field(default_factory=set)

    def add(self, ledgers: Iterable[LedgerSummary]) -> None:
        for ledger in ledgers:
            if self.promises.missing(ledger.shard_id, ledger.template.write_quorum):
                self.shortfall.count_like(self.promises, ledger.template, ledger.shard_id, ledger.length)
                self.shards.add(ledger.shard_id)

    def notices(self, topics: Mapping[int, str], bookies: int) -> list[str]:
        """`topics` has the topic of each shard, and `bookies` is the number of bookies that accept copies."""
        found, short = [], self.shortfall
        if self.promises.undecided:
            found.append(
                "the brokers have different default replicas, so older ledgers get no further copies for them: give "
                "all brokers the same ensemble_size, write_quorum and ack_quorum, or run `magnetar cluster policy` "
                f"with --replicas (defaults=`{', '.join(map(str, sorted(self.defaults)))}`)"
            )
        if short.ledgers:
            names = sorted({topics[shard] for shard in self.shards if shard in topics})
            more = f" and {len(names) - NAMED_MAX:,} more" if len(names) > NAMED_MAX else ""
            named = ", ".join(names[:NAMED_MAX]) + more
            single = f", {short.single:,} of them with only one copy" if short.single else ""
            found.append(
                f"{number_of(short.ledgers, 'ledger')} with fewer copies than the policy demands{single}: "
                f"{self._remedy(bookies)} (missing_bytes=`{short.missing_bytes}` topics=`{named}`)"
            )
        return found

    def _remedy(self, bookies: int) -> str:
        short = self.shortfall
        striped = "striped ledgers cannot get more copies, so wait until retention deletes them"
        if short.striped == short.ledgers:
            return striped
        if self.shards.issubset(self.promises.undecided):
            remedy = "give all brokers the same default replicas"
        elif bookies < max(self.promises.by_shard[shard].write_quorum for shard in self.shards):
            remedy = "start more bookies"
        elif self.is_balancing:
            remedy = "automatic balancing adds the copies; `magnetar rebalance auto` shows its state"
        else:
            remedy = "add the copies with `magnetar rebalance apply`, or run `magnetar rebalance auto --on`"
        return f"{remedy}; {striped}" if short.striped else remedy
