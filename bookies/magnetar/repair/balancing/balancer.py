"""Decides when automatic balancing must wait for other work, and which of an operator's decisions it must respect.

An operator's rebalance or rollback is respected until a bookie is added or balancing is turned on again. Its ledgers
stay where they are. If it left the bookies uneven, no other ledgers move either, because that would undo its effect.
The same holds if the operator cancelled a round.

Pure: this module does no I/O.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from magnetar.ledger.placement.ensemble import unreachable
from magnetar.metadata.model.balancing import BalancingSettings
from magnetar.metadata.model.records import CopyOperation, OperationState
from magnetar.repair.reachability import not_reached
from magnetar.repair.rebalance.operation_records import BookieListing
from magnetar.repair.rebalance.operation_txns import StoredOperation, number

COMPLETIONS_IGNORED = 8
"""A busy cluster always has a few tasks that fetch the last entries of a ledger that was just closed."""
PINNING_OPERATIONS_MAX = 10


@dataclass(frozen=True, slots=True)
class Conditions:
    """The state of the cluster, without its ledgers.

    Attributes:
        operations: The rebalances of bookies, oldest first.
        cookies: The revision at which each known bookie joined the cluster.
        brokers: The revision at which each broker's session began.
        is_restored: Whether the metadata was restored, and the operator has not finished the recovery yet.
    """

    settings: BalancingSettings
    cluster: BookieListing
    operations: Sequence[StoredOperation[CopyOperation]]
    cookies: Mapping[str, int]
    brokers: Collection[int]
    is_restored: bool

    @property
    def running_round(self) -> StoredOperation[CopyOperation] | None:
        return next((one for one in self.operations if one.operation.trigger and not one.operation.ended_us), None)

    def other_work(self) -> str:
        """Returns the work or the fault for which balancing must wait, or "" if there is none."""
        cluster = self.cluster
        if self.is_restored:
            return "the metadata was restored from a backup: finish with `magnetar cluster repair --forget-unknown`"
        if not cluster.settings.enabled:
            return "repair is switched off"
        if down := sorted(self.cookies.keys() - cluster.bookies.keys() - cluster.given_up):
            return f"bookie {down[0]} is down"
        for one in self.operations:
            if not one.operation.trigger and not one.operation.ended_us:
                return f"{one.operation.operation_id} has not ended"
        # A task that is stuck does not count, because it may be waiting for the space that balancing would free.
        tasks = [one.task for one in cluster.tasks if not one.task.operation and not one.task.problem]
        if len(tasks) > COMPLETIONS_IGNORED or not all(task.completes for task in tasks):
            return "repair or a drain is copying segments"
        return ""

    def left_out(self) -> str:
        """Describes a bookie that awaits repair or is unreachable, or returns "". Rounds run without that bookie."""
        if lost := {one.task.replica_slot for one in self.cluster.tasks}.intersection(self.cluster.given_up):
            return f"bookie {min(lost)} is lost and its repair is stalled: see `magnetar cluster repair`"
        if cut_off := unreachable(self.cluster.bookies.values()):
            return f"{not_reached(*min(cut_off.items()))}, so it receives nothing: check its address and the firewall"
        return ""

    def _is_respected(self, one: StoredOperation[CopyOperation]) -> bool:
        return number(one) > self.settings.resumed_after and one.created > max(self.cookies.values(), default=0)

    def pinning(self) -> list[str]:
        """Returns the operations whose ledgers must stay where they are."""
        found = [one.operation for one in self.operations if not one.operation.trigger and self._is_respected(one)]
        return [operation.operation_id for operation in found[-PINNING_OPERATIONS_MAX:]]

    def holding(self, settled: int, *, lacks_copies: bool = False) -> str:
        """Returns the operation after which no round may start, or "" if there is none.

        New copies undo no rebalance, so only a cancellation holds them back.
        """
        if not self.operations or number(last := self.operations[-1]) <= settled or not self._is_respected(last):
            return ""
        is_cancelled = last.operation.state is OperationState.CANCELLED
        is_by_operator = is_cancelled or not (last.operation.trigger or lacks_copies)
        return last.operation.operation_id if is_by_operator else ""
