"""Records what clients did in transactions and what consumers received, and checks the guarantees."""

from collections import Counter
from collections.abc import Callable, Sequence
from enum import Enum
from typing import Any, NamedTuple, NoReturn


class Outcome(Enum):
    """What the client of a transaction knows."""

    OPEN = "not asked to commit"
    UNKNOWN = "asked to commit"
    COMMITTED = "reported as committed"
    ABORTED = "reported as aborted"


class Sent(NamedTuple):
    """A message. `source` is the input for which a worker sent it, or empty."""

    transaction: str
    number: int
    source: bytes


class History:
    """Each payload is unique. A message that is sent without a transaction counts as a transaction of its own."""

    def __init__(self, fail: Callable[[str], NoReturn], note: Callable[..., None]) -> None:
        self._fail = fail
        self._note = note
        self._outcomes: dict[str, Outcome] = {}
        self._sent: dict[bytes, Sent] = {}
        self._ids: dict[bytes, Any] = {}
        self._visible: set[str] = set()
        self._observed: set[bytes] = set()
        self._outputs: dict[bytes, bytes] = {}

    @property
    def facts(self) -> str:
        counts = Counter(outcome.name.lower() for outcome in self._outcomes.values())
        return f"{dict(counts)} messages={len(self._sent)} observed={len(self._observed)}"

    def begin(self, client: str) -> str:
        name = f"{client}-{len(self._outcomes)}"
        self._outcomes[name] = Outcome.OPEN
        return name

    def message(self, transaction: str, source: bytes = b"") -> bytes:
        payload = f"{transaction} message {len(self._sent)}".encode()
        self._sent[payload] = Sent(transaction, len(self._sent), source)
        return payload

    def ended(self, transaction: str, outcome: Outcome) -> None:
        self._note(transaction, outcome.value)
        self._outcomes[transaction] = outcome
        if outcome is Outcome.ABORTED and transaction in self._visible:
            self._fail(f"outcome: a transaction whose message was received is {outcome.value}: {transaction}")

    def received(self, message: Any) -> None:
        payload, sent = message.payload, self._sent[message.payload]
        if (outcome := self._outcomes[sent.transaction]) in (Outcome.OPEN, Outcome.ABORTED):
            self._fail(
                f"isolation: a message was received whose transaction is {outcome.value}: {payload} {message.id}"
            )
        if self._ids.setdefault(payload, message.id) != message.id:
            self._fail(f"duplicate: a message is stored twice: {payload} {self._ids[payload]} {message.id}")
        if sent.source and (other := self._outputs.setdefault(sent.source, payload)) != payload:
            self._fail(f"exactly once: two transactions acknowledged {sent.source}: {other} and {payload}")
        self._visible.add(sent.transaction)

    def observed(self, message: Any) -> None:
        """Like `received`, for the subscription that must receive every committed message."""
        self.received(message)
        self._observed.add(message.payload)

    def check_complete(self) -> None:
        """Call this when all subscriptions have acknowledged everything."""
        for payload, sent in self._sent.items():
            if payload in self._observed:
                if not sent.source and payload not in self._outputs:
                    self._fail(f"exactly once: an input was acknowledged without an output: {payload}")
            elif sent.transaction in self._visible:
                self._fail(f"atomicity: only part of a transaction was received: {payload} is missing")
            elif self._outcomes[sent.transaction] is Outcome.COMMITTED:
                self._fail(f"outcome: a message of a committed transaction is missing: {payload}")

    def check_read(self, messages: Sequence[Any]) -> None:
        """Checks the messages of readers that have read both topics from the start."""
        latest: dict[str, int] = {}
        for message in messages:
            self.received(message)
            sent = self._sent[message.payload]
            if message.key is not None and not sent.source:
                if latest.get(message.key, -1) >= sent.number:
                    self._fail(f"order: a message follows a later one with its key: {message.payload}")
                latest[message.key] = sent.number
        if different := self._observed ^ {message.payload for message in messages}:
            self._fail(f"read: readers and consumers disagree about these messages: {sorted(different)}")
