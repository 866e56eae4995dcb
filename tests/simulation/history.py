"""Records what all features do to the shared topic, in one cluster or two, and checks what clients receive.

1. A received message was sent with this key and value. It is not aborted, cancelled or deleted, and it is due.
2. Each cluster stores a message once. A scheduled message may be published twice around a failover.
3. The messages of a key keep their order. After a failover, only those that one cluster accepted do.
4. Each subscription handles every message that was confirmed or received, and all others of its transaction, unless a
   feature explains the loss.
5. An acknowledged message is not delivered again, except around a failover.
6. A message has the same `original_id` everywhere, and no other message has it.
7. A table has the last value of each key.

The history uses only what clients see, so it holds for any combination of features.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from enum import Enum
from itertools import permutations
from typing import Any, NoReturn

NUMBER = "n"
"""The property that identifies a message. A tombstone has no payload that could do so."""
REPORT_S = 5.0
"""The time in which a working link reports that a scheduled message was published."""


class Outcome(Enum):
    """What the sender of a message knows."""

    UNCOMMITTED = "uncommitted"
    UNKNOWN = "unknown"
    CONFIRMED = "confirmed"
    ABORTED = "aborted"
    CANCELLED = "cancelled"
    DELETED = "deleted"


@dataclass(slots=True, eq=False)
class Sent:
    """A message. It entered the topic between `earliest_s` and `latest_s`, if at all.

    Attributes:
        value: None for a tombstone.
        transaction: All messages of its transaction.
        offsets: Where each cluster has stored it.
        due_ms: The delivery time of a Pulsar producer's delayed message. Queues let later messages overtake it.
    """

    number: int
    site: str
    key: str
    value: bytes | None = field(repr=False)
    earliest_s: float
    is_scheduled: bool
    latest_s: float = math.inf
    outcome: Outcome = Outcome.UNKNOWN
    transaction: list[Sent] = field(default_factory=list, repr=False)
    offsets: dict[str, int] = field(default_factory=dict)
    due_ms: int | None = None

    @property
    def options(self) -> dict[str, Any]:
        """The keyword arguments with which it is sent."""
        return {"key": self.key, "properties": {NUMBER: str(self.number)}}

    @property
    def is_void(self) -> bool:
        return self.outcome not in (Outcome.UNKNOWN, Outcome.CONFIRMED)

    @property
    def is_owed(self) -> bool:
        is_visible = any(one.offsets for one in (self, *self.transaction))
        return not self.is_void and (self.outcome is Outcome.CONFIRMED or is_visible)


class History:
    """See the module.

    Attributes:
        apart_until_s: Until then, one cluster may have acted as the primary without knowing what the other did.
        repeats_until_s: The same, but only for failovers, which may repeat messages.
        primary_lost_s: When a primary lost its data. It may not have reported its last scheduled messages as published.
    """

    def __init__(self, now: Callable[[], float], fail: Callable[[str], NoReturn]) -> None:
        self._now = now
        self._fail = fail
        self.sent: list[Sent] = []
        self.apart_until_s = self.repeats_until_s = self.primary_lost_s = -math.inf
        self.handled: dict[str, set[int]] = defaultdict(set)
        """By subscription: the messages that an application has tried to acknowledge."""
        self._acknowledged: dict[tuple[str, int], tuple[float, str]] = {}
        self._ids: dict[int, str] = {}
        self._numbers: dict[str, int] = {}

    # --- what producers and operators do ---

    def new(self, site: str, key: str, size: int | None, delay_s: float = 0.0) -> Sent:
        """Returns a message that is about to be sent. Without a `size`, it is a tombstone."""
        number = len(self.sent)
        value = None if size is None else b"%d " % number + bytes(size)
        self.sent.append(Sent(number, site, key, value, self._now() + delay_s, delay_s > 0))
        return self.sent[-1]

    def ended(self, messages: Iterable[Sent], outcome: Outcome) -> None:
        for sent in messages:
            sent.outcome = outcome
            if outcome is Outcome.CONFIRMED and not sent.is_scheduled:
                sent.latest_s = min(sent.latest_s, self._now())
            if sent.offsets and outcome is not Outcome.DELETED:
                self._check_visible(sent)

    def separate(self, *, repeats: bool) -> None:
        self.apart_until_s = math.inf
        if repeats:
            self.repeats_until_s = math.inf

    def reunite(self) -> None:
        """Notes that each cluster has everything that the other did."""
        self.apart_until_s = min(self.apart_until_s, self._now())
        self.repeats_until_s = min(self.repeats_until_s, self._now())

    def discard_copy(self, site: str) -> None:
        """Notes that this cluster will store all messages anew."""
        for sent in self.sent:
            sent.offsets.pop(site, None)

    def forget_ids(self) -> None:
        """Notes that the topic was restored, which gives its messages new ids."""
        self._ids.clear()

    # --- what consumers see ---

    def seen(self, site: str, number: int, key: str, value: bytes | None, offset: int) -> Sent:
        sent = self.sent[number]
        if (key, value) != (sent.key, sent.value):
            self._fail(f"changed: {sent} arrived with the key {key!r} and the value {value!r:.40}")
        self._check_visible(sent)
        if self._now() < sent.earliest_s:
            self._fail(f"early: {sent} was delivered before it was due")
        if sent.offsets.setdefault(site, offset) != offset and not self._may_be_doubled(sent):
            self._fail(f"duplicate: {sent} is also stored at the offset {offset} {site}")
        sent.latest_s = min(sent.latest_s, self._now())
        return sent

    def _may_be_doubled(self, sent: Sent) -> bool:
        is_unreported = 0 <= self.primary_lost_s - sent.earliest_s <= REPORT_S
        return sent.is_scheduled and (sent.earliest_s <= self.repeats_until_s or is_unreported)

    def _check_visible(self, sent: Sent) -> None:
        if sent.outcome is Outcome.CANCELLED and sent.earliest_s <= self.apart_until_s:
            sent.outcome = Outcome.UNKNOWN
        if sent.is_void:
            self._fail(f"{sent.outcome.value}: a client received {sent}")

    def identified(self, sent: Sent, original_id: str) -> None:
        if (earlier := self._ids.setdefault(sent.number, original_id)) != original_id:
            self._fail(f"identity: {sent} has the ids {earlier} and {original_id}")
        if (other := self._numbers.setdefault(original_id, sent.number)) != sent.number:
            self._fail(f"identity: {sent} and {self.sent[other]} both have the id {original_id}")

    def delivered(self, site: str, subscription: str, sent: Sent, opened_s: float, *, is_calm: bool) -> None:
        """Checks rule 5. During faults, a replaced owner may repeat what its successor knows to be acknowledged."""
        if (at_s := self.acknowledged_s(subscription, sent)) < opened_s:
            where = self._acknowledged[subscription, sent.number][1]
            if is_calm or where != site:
                self._fail(f"repeated: {subscription} {site} got {sent}, acknowledged at {at_s:.3f} {where}")

    def acknowledged(self, site: str, subscription: str, sent: Sent) -> None:
        self._acknowledged.setdefault((subscription, sent.number), (self._now(), site))

    def acknowledged_s(self, subscription: str, sent: Sent) -> float:
        """Returns from when on the subscription certainly has the message acknowledged, or infinity."""
        at_s, _ = self._acknowledged.get((subscription, sent.number), (math.inf, ""))
        return math.inf if at_s <= self.repeats_until_s or self._may_be_doubled(sent) else at_s

    # --- when all work has ended ---

    def unhandled(self, subscription: str) -> list[Sent]:
        return [sent for sent in self.sent if sent.is_owed and sent.number not in self.handled[subscription]]

    def precedes(self, first: Sent, second: Sent) -> bool:
        """Returns whether `first` must come before `second`, which has the same key."""
        has_order = first.site == second.site or first.earliest_s > self.repeats_until_s
        is_in_doubt = self._may_be_doubled(first) or self._may_be_doubled(second)
        return has_order and not is_in_doubt and first.latest_s < second.earliest_s

    def of_key(self, key: str) -> list[Sent]:
        return [sent for sent in self.sent if sent.key == key and not sent.is_void]

    def may_be_superseded(self, sent: Sent) -> bool:
        return any(other is not sent and not self.precedes(other, sent) for other in self.of_key(sent.key))

    def check_order(self) -> None:
        for key in sorted({sent.key for sent in self.sent}):
            for first, second in permutations(self.of_key(key), 2):
                is_later = any(offset >= second.offsets.get(site, math.inf) for site, offset in first.offsets.items())
                if is_later and self.precedes(first, second):
                    self._fail(f"key order: {first} is stored after {second}")

    def check_table(self, site: str, table: Mapping[str, bytes]) -> None:
        for key in sorted({*table, *(sent.key for sent in self.sent)}):
            owed = [sent for sent in self.of_key(key) if sent.is_owed]
            last = [sent for sent in self.of_key(key) if not any(self.precedes(sent, other) for other in owed)]
            if (owed or key in table) and table.get(key) not in [sent.value for sent in last]:
                self._fail(f"table: {key} has the value {table.get(key)!r:.12} {site}, but was last written by {last}")
