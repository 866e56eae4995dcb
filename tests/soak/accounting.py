"""Checks the messages of one topic as they arrive. Pure.

`cluster/history.py` reads the whole log back at the end, which a topic with a short retention does not allow. An
account keeps a few bytes per message instead, and reports these problems:

| problem | a subscription |
|---|---|
| lost | did not receive a confirmed message |
| invented | received a message that was never sent |
| changed | received another key or value than was sent |
| duplicated | received a message under two ids |
| reordered | received a message for the first time after a later one with its key |
| withdrawn | received a message that was aborted or cancelled |
| undone | received a message after its acknowledgement was confirmed |
"""

from array import array
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from hashlib import shake_128
from typing import Any
from zlib import crc32

KEYS = 7
UNKNOWN, CONFIRMED, WITHDRAWN = range(3)
WAITING, RECEIVED, ACKED = range(3)

Row = dict[str, Any]


def key_of(number: int) -> str:
    return f"k{number % KEYS}"


@dataclass
class _Subscription:
    states: bytearray = field(default_factory=bytearray)
    id_checksums: array[int] = field(default_factory=lambda: array("I"))
    last_of_key: dict[str, int] = field(default_factory=dict)


class Account:
    """The messages of one sender, numbered from 0. `report` is called with the kind and the details of a problem.

    With `key`, all messages have that key.
    """

    def __init__(
        self,
        name: str,
        subscriptions: Iterable[str],
        report: Callable[[str, str], None],
        *,
        is_ordered: bool = True,
        size_bytes: int = 64,
        key: str | None = None,
    ) -> None:
        self.name = name
        self.redelivered = 0
        self._subscriptions = {subscription: _Subscription() for subscription in subscriptions}
        self._report = report
        self._is_ordered = is_ordered
        self._size_bytes = size_bytes
        self._key = key
        self._outcomes = bytearray()

    @property
    def subscriptions(self) -> list[str]:
        return list(self._subscriptions)

    @property
    def sent(self) -> int:
        return len(self._outcomes)

    @property
    def confirmed(self) -> int:
        return self._outcomes.count(CONFIRMED)

    def key_of(self, number: int) -> str:
        return self._key or key_of(number)

    def row(self, number: int) -> Row:
        text = shake_128(f"{self.name}/{number}".encode()).hexdigest(self._size_bytes // 2)
        return {"n": number, "k": self.key_of(number), "text": text}

    def send(self, count: int) -> range:
        """Returns the next numbers. They may or may not arrive, until they are confirmed or withdrawn."""
        self._outcomes.extend([UNKNOWN] * count)
        for subscription in self._subscriptions.values():
            subscription.states.extend([WAITING] * count)
            subscription.id_checksums.extend([0] * count)
        return range(self.sent - count, self.sent)

    def confirm(self, numbers: Iterable[int]) -> None:
        for number in numbers:
            self._outcomes[number] = CONFIRMED

    def withdraw(self, numbers: Iterable[int]) -> None:
        for number in numbers:
            self._outcomes[number] = WITHDRAWN
            for name, subscription in self._subscriptions.items():
                if subscription.states[number] != WAITING:
                    self._problem("withdrawn", name, f"message {number}")

    def receive(self, name: str, row: Row, key: object, id: str) -> None:
        subscription, number = self._subscriptions[name], row["n"]
        details = f"message {number} with id {id}"
        if number not in range(self.sent):
            self._problem("invented", name, details)
            return
        if (row, key) != (self.row(number), self.key_of(number)):
            self._problem("changed", name, f"{details}: {key!r} {row!r:.200}")
        if self._outcomes[number] == WITHDRAWN:
            self._problem("withdrawn", name, details)
        if subscription.states[number] == WAITING:
            subscription.states[number], subscription.id_checksums[number] = RECEIVED, crc32(id.encode())
            last = subscription.last_of_key.get(self.key_of(number), -1)
            if self._is_ordered and number < last:
                self._problem("reordered", name, f"{details} came after {last}")
            subscription.last_of_key[self.key_of(number)] = max(number, last)
        elif subscription.id_checksums[number] != crc32(id.encode()):
            self._problem("duplicated", name, details)
        elif subscription.states[number] == ACKED:
            self._problem("undone", name, details)
        else:
            self.redelivered += 1

    def acked(self, name: str, rows: Iterable[Row]) -> None:
        for row in rows:
            self._subscriptions[name].states[row["n"]] = ACKED

    def missing(self, end: int) -> dict[str, list[int]]:
        """Returns the confirmed numbers below `end` that each subscription lacks."""
        found = {
            name: [n for n in range(end) if one.states[n] == WAITING and self._outcomes[n] == CONFIRMED]
            for name, one in self._subscriptions.items()
        }
        return {name: numbers for name, numbers in found.items() if numbers}

    def expect(self, end: int) -> None:
        """Reports the confirmed messages below `end` that have not arrived."""
        for name, numbers in self.missing(end).items():
            self._problem("lost", name, f"{len(numbers)} messages from {numbers[0]} to {numbers[-1]}")

    def _problem(self, kind: str, subscription: str, details: str) -> None:
        self._report(f"{kind} in {self.name}/{subscription}", details)
