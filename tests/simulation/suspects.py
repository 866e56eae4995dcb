"""Checks that a consumer gets only one message that may have crashed other consumers, and more only if it survives."""

from typing import Any

from simulation.oracle import Oracle

from magnetar.shard.dispatch.dispatcher import Deliver, DispatchConsumer
from magnetar.shard.dispatch.loaded import LoadedBatch
from magnetar.shard.dispatch.queue import QueueDispatch


def observe(oracle: Oracle) -> None:
    """All deliveries of queues from now on."""
    deliver = QueueDispatch._deliver_pending

    def observed(self: QueueDispatch, consumer: DispatchConsumer, batch: LoadedBatch, bits: int) -> Any:
        before = _suspects(self, consumer)
        delivery: Deliver = deliver(self, consumer, batch, bits)
        after = _suspects(self, consumer)
        if after > max(before, consumer.suspects_max):
            oracle.fail(f"suspects: a consumer got {after} that may have killed others: most={consumer.suspects_max}")
        return delivery

    QueueDispatch._deliver_pending = observed  # type: ignore[method-assign]


def _suspects(core: QueueDispatch, consumer: DispatchConsumer) -> int:
    returned = core.cursor.returned
    return sum(map(returned.is_suspect, consumer.pending)) if returned.lost else 0
