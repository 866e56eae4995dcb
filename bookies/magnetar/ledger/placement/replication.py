"""Turns a topic's placement policy into the quorums and the rack limit of its new ledgers.

With strict placement, a rack has at most Qa - 1 members of a fragment, where Qa is the ack quorum. This has two
consequences, and neither requires writers or recoveries to count responses by rack:

- Any Qa members span at least two racks, so a confirmed entry survives the loss of a rack.
- At least F - Qa + 1 of a fragment's F members survive that loss, and a recovery has to fence exactly that many
  members.

The ledger's record holds the limit and the rack of each member. Writers, recoveries and copies can therefore check the
limit while members are down, and one compare-and-set changes the members and their racks together.

Pure: this module does no I/O.
"""

from dataclasses import dataclass
from functools import lru_cache

from magnetar.ledger.quorum import Quorum
from magnetar.metadata.model.records import LedgerRecord, PlacementPolicy, RackMode, Replicas

STRICT_ACK_QUORUM_MIN = 2


@dataclass(frozen=True, slots=True, order=True)
class Replication:
    """How a ledger is replicated. `rack_members_max` is 0 unless its placement is strict."""

    replicas: Replicas
    rack_members_max: int = 0

    @classmethod
    def of_policy(cls, policy: PlacementPolicy, default: Replicas) -> Replication:
        """Returns the replication for an effective policy. `default` applies if the policy sets no replicas.

        A topic can inherit strict placement from one scope, and quorums that are incompatible with it from another
        scope. Strict placement then takes precedence: the ack and write quorums are raised to at least two, and the
        ensemble size becomes the write quorum.
        """
        replicas = policy.replicas or default
        if policy.racks is not RackMode.STRICT:
            return cls(replicas)
        ack_quorum = max(replicas.ack_quorum, STRICT_ACK_QUORUM_MIN)
        write_quorum = max(replicas.write_quorum, ack_quorum)
        return cls(Replicas(write_quorum, write_quorum, ack_quorum), ack_quorum - 1)

    @classmethod
    def of_ledger(cls, record: LedgerRecord) -> Replication:
        return cls(Replicas(record.ensemble_size, record.write_quorum, record.ack_quorum), record.rack_members_max)

    @property
    def quorum(self) -> Quorum:
        return _quorum(self.replicas)


@lru_cache(maxsize=64)
def _quorum(replicas: Replicas) -> Quorum:
    return Quorum(replicas.ensemble_size, replicas.write_quorum, replicas.ack_quorum)
