"""Planted bugs in the listener for Pulsar's clients. See `planted.py`."""

from collections.abc import Callable

from magnetar.pulsar.consumers import acks
from magnetar.pulsar.producers.producer import Producer


def part_acknowledges_its_batch() -> None:
    acks.individual = acks.entries


def sequence_ids_forgotten() -> None:
    original = Producer.open

    async def open(self: Producer) -> int:
        last = await original(self)
        self._marks = -1, -1
        return last

    Producer.open = open  # type: ignore[method-assign]


PLANTS: dict[str, Callable[[], None]] = {
    "pulsar acknowledges a batch with its first message": part_acknowledges_its_batch,
    "pulsar forgets sequence ids at a reconnection": sequence_ids_forgotten,
}
