"""Planted bugs in automatic balancing. See `planted.py`."""

from collections.abc import Callable

from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import NEW_COPY, CopyTask
from magnetar.metadata.txns import copies
from magnetar.metadata.txns.copies import CopyTxn, StoredLedger, StoredTask
from magnetar.repair.balancing.balancer import Conditions
from magnetar.repair.balancing.expiry import Expiry
from magnetar.repair.rebalance import operations_task


def ignores_retention() -> None:
    Expiry.is_lasting = lambda self, record: True  # type: ignore[method-assign]


def undoes_an_operators_moves() -> None:
    Conditions._is_respected = lambda self, one: False  # type: ignore[method-assign]


def counts_an_unfinished_target() -> None:
    give_up = copies.give_up

    def planted(keyspace: Keyspace, ledger: StoredLedger, task: StoredTask, successor: CopyTask | None) -> CopyTxn:
        """An abandoned copy stays in the record, although its target may have only some entries."""
        if task.task.replica_slot == NEW_COPY and copies.is_claim_of(ledger.record, task.task):
            return copies.finish(keyspace, ledger, task)
        return give_up(keyspace, ledger, task, successor)

    copies.give_up = operations_task.give_up = planted


PLANTS: dict[str, Callable[[], None]] = {
    "balancer ignores retention": ignores_retention,
    "balancer undoes the moves of an operator": undoes_an_operators_moves,
    "an unfinished target counts as a copy": counts_an_unfinished_target,
}
