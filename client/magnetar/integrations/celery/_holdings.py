"""Tracks the messages that one channel has leased, and decides which topic may pull how many more.

1. A message is *held* from its pull until a gateway has confirmed its outcome. All that time its lease is renewed.
2. It first *waits*, and is then *taken* by the application. Both kinds use up the prefetch count.
3. Topics that seem to have more messages pull in turn: the most urgent first, and then the one that has waited longest.
4. The other topics pull whenever there is room, because their pulls usually wait for long. That can bring in more
   messages than the prefetch count allows. Those are released if no room appears soon.
5. A message that has failed often is a *suspect*: it may kill its worker. Only one suspect is held at a time.
   Otherwise the messages that were prefetched together with it would use up their attempts together with it.
6. An application that stops asking for messages is *stalled*, as the pool solo is during a long task. Its waiting
   messages are released, and nothing is pulled. Until it handles a message quickly again, it pulls one when it asks.

Pure: this module does no I/O.
"""

from collections import defaultdict, deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import Enum
from math import inf
from typing import Any

PULLED_MAX = 100
EXTRA_MAX = 1000
"""How far the prefetch count can rise above its first value. Celery raises it for each task that waits for its ETA."""

TURN_S = 0.1
"""How long a pull keeps its turn. If it takes longer, its topic is probably empty."""

EXCESS_S = 0.5
"""How long messages beyond the prefetch count may wait."""

STALL_S = 0.5
"""How long the application may leave messages waiting, or work on one without asking for the next."""

ACK_WAIT_S = 0.05
"""How long after a pull an acknowledgement waits for the topic's next pull, which would save a request."""

TRUSTED_SHARE = 0.8
"""The application gets no message that has used more than this share of its lease."""


class Outcome(Enum):
    """What becomes of a message. The values are the gateway's operations."""

    ACK = "ack"
    NACK = "nack"
    RELEASE = "release"
    DEAD_LETTER = "dead-letter"


@dataclass(eq=False, slots=True)
class Source:
    """A topic from which a consumer receives.

    Attributes:
        level: The priority level, where 0 is the most urgent.
        asked_s: When its latest pull began.
    """

    consumer: str
    topic: str
    level: int = 0
    asked_s: float = -inf
    is_pulling: bool = False
    has_more: bool = True


@dataclass(eq=False, slots=True)
class Lease:
    """A held message.

    Attributes:
        message: The message as the gateway returned it, until the application takes it.
        renewed_s: A time at which the lease had not begun yet, or had not been renewed yet.
        is_lost: Whether a gateway has refused to renew the lease.
        has_raised: Whether the consumer raised an exception when it got the message, which ends a Celery worker.
    """

    source: Source
    receipt: str
    message: Mapping[str, Any]
    renewed_s: float
    is_lost: bool = False
    has_raised: bool = False
    outcome: Outcome | None = None


Batches = dict[tuple[str, Outcome], list[Lease]]
"""Leases by topic and outcome."""


class Holdings:
    """Follows the rules in the module docstring. Leases are found by their receipts."""

    def __init__(self, lease_s: float, deliveries_max: int) -> None:
        self.sources: list[Source] = []
        self.held: dict[str, Lease] = {}
        self.taken: dict[str, Lease] = {}
        self._lease_s = lease_s
        self._suspect_attempts = max(1, deliveries_max // 2)
        self._suspect: Lease | None = None
        self._waiting: deque[Lease] = deque()
        self._unsent: Batches = defaultdict(list)
        self._limit = EXTRA_MAX
        self._first_limit = 0
        self._excess_since_s = inf
        self._taken_s = inf
        self._busy_since_s = inf
        """Since when the application is expected to ask for a message."""
        self._is_slow = False
        self._may_stall = False
        """Only one stall follows each taken message. Otherwise an application that polls rarely would never get one."""
        self._releasing: set[Lease] = set()

    def set_prefetch(self, count: int) -> None:
        self._first_limit = self._first_limit or count
        self._limit = min(count or self._first_limit + EXTRA_MAX, self._first_limit + EXTRA_MAX)

    @property
    def room(self) -> int:
        return self._limit - len(self.taken) - len(self._waiting)

    @property
    def can_deliver(self) -> bool:
        return bool(self._waiting) and len(self.taken) < self._limit

    # --- pulling ---

    def begin_pull(self, source: Source, now_s: float) -> tuple[int, list[Lease]] | None:
        """Returns how many messages to pull and which to acknowledge with that request, or None if it must wait."""

        def is_ahead(other: Source) -> bool:
            if other.is_pulling:
                return now_s < other.asked_s + TURN_S
            return (other.level, other.asked_s) < (source.level, source.asked_s)

        if (count := self.wanted(now_s)) <= 0:
            return None
        if source.has_more and any(one.has_more and is_ahead(one) for one in self.sources):
            return None
        if any(lease.source is source for lease in self._releasing):
            return None  # Later messages would overtake these.
        source.asked_s, source.is_pulling = now_s, True
        return count, self._unsent.pop((source.topic, Outcome.ACK), [])

    def wanted(self, now_s: float) -> int:
        """Returns how many messages a pull may ask for."""
        if self._is_slow:
            return 0 if self._waiting or self._busy_since_s < inf else min(self.room, 1)
        return 0 if self._is_stalled(now_s) else min(self.room, PULLED_MAX)

    def _is_stalled(self, now_s: float) -> bool:
        return self._may_stall and now_s >= self._busy_since_s + STALL_S

    def admit(self, source: Source, messages: Iterable[Mapping[str, Any]]) -> tuple[list[Lease], list[str]]:
        """Holds pulled messages. Also returns the receipts of further suspects, which must be released."""
        leases, others = [], []
        for message in messages:
            lease = Lease(source, message["receipt"], message, source.asked_s)
            if message.get("failed_attempts", 0) >= self._suspect_attempts:
                if self._suspect is not None and self._suspect.outcome is None and not self._suspect.is_lost:
                    others.append(lease.receipt)
                    continue
                self._suspect = lease
            self.held[lease.receipt] = lease
            leases.append(lease)
        return leases, others

    def end_pull(self, source: Source, leases: list[Lease], *, has_more: bool) -> None:
        source.is_pulling, source.has_more = False, has_more
        overtakes = self._waiting and self._waiting[-1].source.level > source.level
        self._waiting += leases
        if overtakes:
            self._waiting = deque(sorted(self._waiting, key=lambda lease: lease.source.level))

    def cancel(self, consumer: str) -> None:
        self.sources = [source for source in self.sources if source.consumer != consumer]
        for lease in [lease for lease in self._waiting if lease.source.consumer == consumer]:
            self._waiting.remove(lease)
            self.end(lease, Outcome.RELEASE)

    # --- the application ---

    def take(self, now_s: float) -> Lease | None:
        """Returns the next message for the application, if there is one whose lease certainly has not expired."""
        if self._busy_since_s == self._taken_s:  # The application returns from a message.
            self._is_slow = self._is_stalled(now_s)
        self._may_stall &= not self._is_stalled(now_s)
        self._busy_since_s = inf
        while self._waiting and self._waiting[0].is_lost:
            self.held.pop(self._waiting.popleft().receipt, None)
        if not self.can_deliver or now_s > self._waiting[0].renewed_s + TRUSTED_SHARE * self._lease_s:
            return None
        lease = self._waiting.popleft()
        self.taken[lease.receipt] = lease
        self._busy_since_s = self._taken_s = now_s
        self._may_stall = True
        return lease

    def end(self, lease: Lease, outcome: Outcome) -> None:
        self.taken.pop(lease.receipt, None)
        lease.outcome = outcome
        self._unsent[lease.source.topic, outcome].append(lease)

    # --- outcomes ---

    def release_surplus(self, now_s: float) -> None:
        """Releases the waiting messages that another worker would probably start sooner."""
        if self.can_deliver:
            self._busy_since_s = min(self._busy_since_s, now_s)
        # A worker that has long been full returns at once what its earlier pulls still bring in.
        full_since_s = now_s if self.can_deliver else min(now_s, self._taken_s)
        self._excess_since_s = min(self._excess_since_s, full_since_s) if self.room < 0 and self._waiting else inf
        is_overdue = now_s >= self._excess_since_s + EXCESS_S
        while self._waiting and (self._is_stalled(now_s) or (is_overdue and self.room < 0)):
            lease = self._waiting.pop()
            lease.source.has_more = True
            self._releasing.add(lease)
            self.end(lease, Outcome.RELEASE)

    def due(self, now_s: float) -> Batches:
        """Returns the outcomes to send now. Each must then be passed to `confirmed` or `failed`."""
        self.release_surplus(now_s)
        busy = {(source.topic, Outcome.ACK) for source in self.sources if now_s < source.asked_s + ACK_WAIT_S}
        return {key: self._unsent.pop(key) for key in list(self._unsent) if key not in busy}

    @property
    def has_unsent(self) -> bool:
        return bool(self._unsent)

    def confirmed(self, leases: Iterable[Lease]) -> None:
        for lease in leases:
            self.held.pop(lease.receipt, None)
            self._releasing.discard(lease)

    def failed(self, leases: Iterable[Lease]) -> None:
        for lease in leases:
            assert lease.outcome is not None
            self.end(lease, lease.outcome)

    def remaining(self) -> Batches:
        """Returns all unconfirmed outcomes, with acknowledgements first, and releases the messages that have none.

        A message that made its consumer raise uses up an attempt instead. Otherwise it would end workers forever.
        """
        batches: Batches = defaultdict(list)
        for lease in sorted(self.held.values(), key=lambda lease: lease.outcome is not Outcome.ACK):
            lease.outcome = lease.outcome or (Outcome.NACK if lease.has_raised else Outcome.RELEASE)
            batches[lease.source.topic, lease.outcome].append(lease)
        return batches
