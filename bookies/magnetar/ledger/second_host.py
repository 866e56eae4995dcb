"""Keeps a writer from confirming entries on one host while another host works.

Placement gives no host an ack quorum if it can (see `placement/domains.py`). With too few hosts it cannot, and then:

1. An entry is confirmed only once bookies on two hosts have stored it.
2. The writer stops waiting for a bookie when that has failed or has lost its session, and reports that one host
   confirms alone. The other writers of the process do not wait for that bookie either, until it stores an entry again.
   Nor do they keep entries to resend, which would all arrive at once and make it time out again.
3. A failed member that is the last one on another host keeps its slot while it has a session, so that the rule applies
   again as soon as it responds.
4. If all members are on one host, a spare on another host replaces one of them.
5. A ledger whose second host has missed entries ends early, because repair copies them only after that.

A recovery needs no change, because the writer only ever waits for more acknowledgements than the ack quorum. Ledgers
with an ack quorum of 1 do not want a second copy, and those with strict placement are confirmed in two racks anyway.

Pure: the current time, in seconds, is passed as the argument `now`.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from magnetar.ledger.member import LEAVING, SENDING, Member, MemberState
from magnetar.ledger.quorum import Quorum, filled_mask
from magnetar.metadata.model.records import BookieRegistration, BookieState

FailedUntil = dict[str, float]
"""The bookies that have recently failed a writer, each with the time until which other writers do not wait for it."""
Registered = Mapping[str, BookieRegistration]


class Crowded(NamedTuple):
    """The masks of the replicas on a host with an ack quorum, and of those elsewhere for which the writer waits."""

    on_host: int
    awaited: int


class SecondHost:
    """Decides for one writer which entries wait for another host.

    Attributes:
        crowded: The hosts that hold an ack quorum, but may not confirm entries alone.
        awaited: The members on other hosts that set the pace. One that has failed but has a session is among them,
            because it could never catch up with a flood.
        excused: The mask of the replicas for which the writer would wait if their bookies had not failed recently.
        is_alone: Whether one host may confirm entries. It is true before the first review.
        left_out: The members on other hosts for which entries have not always waited.
    """

    __slots__ = ("_failed", "_quorum", "awaited", "crowded", "excused", "is_alone", "left_out")

    def __init__(self, quorum: Quorum, failed: FailedUntil) -> None:
        self._quorum = quorum
        self._failed = failed
        self.crowded: tuple[Crowded, ...] = ()
        self.awaited: frozenset[str] = frozenset()
        self.excused = 0
        self.is_alone = True
        self.left_out: frozenset[str] = frozenset()

    def review(self, members: Sequence[Member], joining: Mapping[int, str], registered: Registered, now: float) -> None:
        """Follows a change of the members. `joining` has the spares of a change that is still worth waiting for."""
        counted = [member for member in members if member.bookie and member.state is not LEAVING]
        names = {**{member.replica: member.bookie for member in counted if member.state in SENDING}, **joining}
        working = {
            replica: bookie
            for replica, name in names.items()
            if (bookie := registered.get(name)) is not None and bookie.state is not BookieState.READ_ONLY
        }
        failed = sum(1 << replica for replica in working if now < self._failed.get(names[replica], now))
        self.crowded, self.excused, self.is_alone, pacing = (), 0, False, set[str]()
        for host in dict.fromkeys(member.host for member in counted if member.host is not None):
            # A member whose host is unknown could be on any of them.
            on_host = sum(member.bit for member in counted if member.host in (host, None))
            if on_host.bit_count() >= self._quorum.ack_quorum:
                elsewhere = sum(1 << replica for replica, bookie in working.items() if bookie.host != host)
                self.excused |= elsewhere & failed
                if awaited := elsewhere & ~failed:
                    self.crowded += (Crowded(on_host, awaited),)
                    pacing.update(one.bookie for one in counted if one.bit & awaited)
                else:
                    self.is_alone = True
                    self.left_out |= {one.bookie for one in members if one.host not in (host, None)}
                    pacing.update(
                        one.bookie for one in counted if not one.bit & on_host and _may_return(one, registered)
                    )
        self.awaited = frozenset(pacing)

    def is_outdated(self, now: float) -> bool:
        """Returns whether another writer may have found that a bookie works again, or that an awaited one fails."""
        if self.excused:
            return True
        return bool(self._failed) and any(now < self._failed.get(name, now) for name in self.awaited)

    def must_wait(self, entry_id: int, acks: int) -> bool:
        """Returns whether an entry with these acknowledgements has to wait for a bookie on another host."""
        write_mask = self._quorum.write_mask(entry_id)
        return any(not acks & ~on_host and awaited & write_mask for on_host, awaited in self.crowded)

    def to_replace(
        self, failing: list[int], members: Sequence[Member], registered: Registered, spares: Sequence[str]
    ) -> list[int]:
        """Returns the replicas to replace instead of `failing`, so that the ensemble keeps or gains a second host."""
        hosts = {registered[name].host for name in spares}
        if not failing:
            places = {(registered[member.bookie].rack, member.host) for member in members}
            return [members[-1].replica] if len(places) == 1 and hosts - {members[0].host} else []
        filled = filled_mask(member.bookie for member in members)

        def keeps_slot(member: Member) -> bool:
            others = hosts.union(one.host for one in members if one.bookie and one is not member)
            return (
                member.state is MemberState.FAILED
                and _may_return(member, registered)
                and len(others) == 1
                and member.host not in others
                and self._quorum.can_acknowledge(filled & ~member.bit)
            )

        return [replica for replica in failing if not keeps_slot(members[replica])]


def _may_return(member: Member, registered: Registered) -> bool:
    bookie = registered.get(member.bookie)
    return member.state is not MemberState.REJECTED and bookie is not None and bookie.state is BookieState.WRITABLE
