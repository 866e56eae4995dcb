"""Decides when a broker ends the session of another broker that has crashed or is frozen.

Fencing makes any takeover safe, so a wrong decision costs a pause but no message. These rules keep wrong decisions
rare, and keep them from causing more of their kind:

1. Each broker has OBSERVERS observers, on other hosts if possible, which send it heartbeats.
2. An observer suspects only a session that it has reached before. A wrong address therefore ends no session.
3. It suspects a crash if its connection is refused or a later process responds. It suspects a freeze after a third of
   the broker's lease without a response. Time during which the observer itself did not run does not count.
4. A witness must confirm the suspicion, and no witness may have reached the broker.
5. The allowed silence doubles each time that a broker was found unresponsive, up to its lease.
6. Silence ends no session if more than half of the brokers would then have lost theirs within one lease period.

Pure: this module does no I/O.
"""

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from enum import Enum, StrEnum

from magnetar.metadata.model.records import Owner

OBSERVERS = 2
HEARTBEAT_S = 0.25
SILENCE_S_MIN = 1.0
"""A short lease does not reduce the allowed silence below this."""
REMEMBERED_S = 3600.0
"""How long a broker's failure counts against it."""


class Reason(StrEnum):
    """Why a session ended. The values appear in logs, metric labels and registrations."""

    CRASHED = "crashed"
    UNRESPONSIVE = "unresponsive"
    UNFIT = "unfit"
    LEASE_EXPIRED = "lease_expired"
    STOPPED = "stopped"


class Contact(Enum):
    """The outcome of a heartbeat. The numbers are those of `detection.proto`."""

    UNKNOWN = 0
    REACHED = 1
    SILENT = 2
    GONE = 3


def neighbours(hosts: Mapping[Owner, str]) -> dict[Owner, list[Owner]]:
    """Returns the other brokers of each broker, in the order in which they become its observers and witnesses.

    The brokers form a ring in which the hosts alternate, so that all observe about equally many others.
    """
    seen: Counter[str] = Counter()
    places = {}
    for owner in sorted(hosts, key=lambda owner: owner.broker_id):
        seen[hosts[owner]] += 1
        places[owner] = seen[hosts[owner]], hosts[owner]
    ring = sorted(hosts, key=places.__getitem__)
    return {
        owner: sorted(ring[place + 1 :] + ring[:place], key=lambda other: hosts[other] == hosts[owner])
        for place, owner in enumerate(ring)
    }


@dataclass(slots=True)
class _Observed:
    heard_s: float
    """The observer's running time at the latest response, or when the observation began."""
    lease_s: float = 0.0
    """The broker's lease, or 0 if it was never reached."""
    contact: Contact = Contact.UNKNOWN
    problem: str = "no response"


class Detector:
    """What one observer knows about the sessions that it observes. Call `tick` every HEARTBEAT_S."""

    def __init__(self, now_s: float) -> None:
        self._observed: dict[Owner, _Observed] = {}
        self._ticked_at = now_s
        self._late_s = 0.0
        self._failed_at: dict[str, float] = {}
        self._freezes: Counter[str] = Counter()

    def tick(self, now_s: float) -> None:
        self._late_s, self._ticked_at = self.late_s(now_s), now_s
        for name in [name for name, at in self._failed_at.items() if now_s - at > REMEMBERED_S]:
            del self._failed_at[name], self._freezes[name]

    def late_s(self, now_s: float) -> float:
        """Returns the total time during which this observer did not run."""
        return self._late_s + max(0.0, now_s - self._ticked_at - 2 * HEARTBEAT_S)

    @property
    def observed(self) -> list[Owner]:
        return list(self._observed)

    def observe(self, sessions: Collection[Owner], now_s: float) -> None:
        self._observed = {one: self._observed.get(one) or _Observed(self._running_s(now_s)) for one in sessions}

    def reached(self, session: Owner, lease_s: float, now_s: float) -> None:
        if session in self._observed:
            self._observed[session] = _Observed(self._running_s(now_s), lease_s, Contact.REACHED)

    def missed(self, session: Owner, contact: Contact, problem: str) -> None:
        if (observed := self._observed.get(session)) is not None:
            observed.contact, observed.problem = contact, problem

    def ended(self, broker_id: str, reason: str, now_s: float) -> None:
        """Records the end of any broker's session."""
        if reason != Reason.STOPPED:
            self._failed_at[broker_id] = now_s
            self._freezes[broker_id] += reason == Reason.UNRESPONSIVE

    def suspicion(self, session: Owner, now_s: float) -> Reason | None:
        """Returns what to ask the witnesses about, or None if the session is not suspected."""
        observed = self._observed.get(session)
        if observed is None or not observed.lease_s or observed.contact is Contact.UNKNOWN:
            return None
        if observed.contact is Contact.GONE:
            return Reason.CRASHED
        return Reason.UNRESPONSIVE if self._is_overdue(session, now_s) else None

    def verdict(
        self, session: Owner, witnessed: Collection[Contact], brokers: Collection[str], now_s: float
    ) -> Reason | None:
        """Returns the reason to end the session, or None. `brokers` are all brokers that have a session."""
        suspicion = self.suspicion(session, now_s)
        if suspicion is None or Contact.REACHED in witnessed or set(witnessed) <= {Contact.UNKNOWN}:
            return None
        if suspicion is Reason.CRASHED and Contact.GONE in witnessed:
            return Reason.CRASHED
        lease_s = self._observed[session].lease_s
        failed = {session.broker_id, *(name for name, at in self._failed_at.items() if now_s - at < lease_s)}
        is_within_limit = 2 * len(failed) <= len(failed.union(brokers))
        return Reason.UNRESPONSIVE if is_within_limit and self._is_overdue(session, now_s) else None

    def unreached(self, for_s: float, now_s: float) -> dict[str, str]:
        """Returns the latest problem of each observed broker that has not responded for this long."""
        since_s = self._running_s(now_s) - for_s
        return {session.broker_id: one.problem for session, one in self._observed.items() if one.heard_s <= since_s}

    def _is_overdue(self, session: Owner, now_s: float) -> bool:
        observed = self._observed[session]
        thirds = min(3, 1 << self._freezes[session.broker_id])
        return self._running_s(now_s) - observed.heard_s >= max(SILENCE_S_MIN, observed.lease_s * thirds / 3)

    def _running_s(self, now_s: float) -> float:
        return now_s - self.late_s(now_s)
