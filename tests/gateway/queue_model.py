"""The contract of a queue, which is the same in Python, over HTTP and over gRPC.

Restarts do not appear here, because they change nothing.
"""

from collections import Counter
from dataclasses import dataclass, field
from typing import NamedTuple


class Delivery(NamedTuple):
    """`round` counts the seeks and re-creations before the delivery, and `failures` is its `redelivery_count`."""

    message: int
    round: int
    failures: int


@dataclass
class QueueModel:
    """Messages are numbered from 0. Methods that take a delivery return whether they had an effect."""

    is_key_ordered: bool
    deliveries_max: int
    keys: list[str] = field(default_factory=list)
    round: int = 0
    finished: set[int] = field(default_factory=set)
    delayed: set[int] = field(default_factory=set)
    held: dict[int, Delivery] = field(default_factory=dict)
    failures: Counter[int] = field(default_factory=Counter)
    dead_letters: list[int] = field(default_factory=list)

    def publish(self, key: str) -> int:
        self.keys.append(key)
        return len(self.keys) - 1

    @property
    def backlog(self) -> list[int]:
        return [message for message in range(len(self.keys)) if message not in self.finished]

    @property
    def available(self) -> set[int]:
        first_of_keys = {self.keys[message]: message for message in reversed(self.backlog)}
        return set(first_of_keys.values() if self.is_key_ordered else self.backlog) - self.held.keys() - self.delayed

    def receive(self, message: int) -> Delivery:
        assert message in self.available, f"message {message} must not be delivered now"
        self.held[message] = Delivery(message, self.round, self.failures[message])
        return self.held[message]

    def ack(self, delivery: Delivery) -> bool:
        if delivery.round == self.round:
            self.finished.add(delivery.message)
            self.held.pop(delivery.message, None)
        return delivery.round == self.round

    def extend(self, delivery: Delivery) -> bool:
        return self.held.get(delivery.message) == delivery

    def fail(self, delivery: Delivery, *, is_delayed: bool = False) -> bool:
        """Ends a delivery with a nack or a timeout. A delay lasts longer than the history."""
        if not self.extend(delivery):
            return False
        message = self.held.pop(delivery.message).message
        self.failures[message] += 1
        if self.failures[message] == self.deliveries_max:
            self.finished.add(message)
            self.dead_letters.append(message)
        elif is_delayed:
            self.delayed.add(message)
        return True

    def start_over(self) -> None:
        """Seeks to the first message, or creates the subscription again."""
        self.round += 1
        self.finished, self.delayed, self.held, self.failures = set(), set(), {}, Counter()
