"""Decides when a running broker is *unfit* to own shards, and when it is fit again.

1. A broker is blocked if it reaches fewer bookies than a write needs, or if the writes of one of its shards have no
   quorum.
2. It becomes unfit if, in consecutive checks, it is blocked while a peer is better connected. If no peer is, a move
   would not help. After an outage that peers had too, more checks are needed, because one broker always reconnects
   before the others. That many checks also suffice if it reaches no peer either. Nothing else would end its session,
   because observers suspect only a session that they have reached.
3. It also becomes unfit if it learns that other brokers have ended its session.
4. It is fit again when it has been connected as well as its peers, and has received heartbeats, for a stable period.
   That period doubles with each relapse, so a link that keeps failing does not keep shards moving.
5. If no other broker is fit, it does not wait for that period.

Pure: this module does no I/O.
"""

import math
from collections.abc import Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass

from magnetar.placement.detection.detector import REMEMBERED_S

CHECKS = 2
CHECKS_AFTER_OUTAGE = 6
STABLE_S = 10.0
DOUBLINGS_MAX = 6


@dataclass(frozen=True, slots=True)
class Check:
    """The result of probing the bookies from this broker and from some peers at the same time.

    Attributes:
        reached: The bookies that responded to this broker.
        of_peers: Those that responded to each peer. Peers that did not report are left out.
        is_stalled: Whether the writes of a shard have no quorum.
        has_stored: Whether a write was confirmed during the check. Probes may wait behind writes on a saturated link.
        is_isolated: Whether no peer reported, although a fit one exists and enough bookies are registered.
    """

    reached: AbstractSet[str]
    of_peers: Sequence[AbstractSet[str]] = ()
    is_stalled: bool = False
    has_stored: bool = False
    is_isolated: bool = False


class Fitness:
    """One broker's recent checks and relapses."""

    def __init__(self, ack_quorum: int) -> None:
        self._ack_quorum = ack_quorum
        self._failed_checks = 0
        self._checks_needed = CHECKS
        self._isolated_checks = 0
        self._relapses = 0
        self._unstable_at = -math.inf
        self._needs_all = False
        """Whether the broker was last blocked although it reached an ack quorum, as a stricter policy can cause."""

    @property
    def stable_s(self) -> float:
        return STABLE_S * (1 << min(self._relapses, DOUBLINGS_MAX))

    def all_responded(self) -> None:
        self._failed_checks, self._checks_needed, self._needs_all = 0, CHECKS, False
        self._isolated_checks = 0

    def should_withdraw(self, check: Check) -> bool:
        """Records a check of a fit broker, and returns whether the broker should give up its shards."""
        lacks_quorum = len(check.reached) < self._ack_quorum
        is_alone = lacks_quorum and check.is_isolated and not check.has_stored
        self._isolated_checks = self._isolated_checks + 1 if is_alone else 0
        if not check.is_stalled and (check.has_stored or not lacks_quorum):
            self.all_responded()
        elif self._has_better_peer(check):
            self._failed_checks += 1
            self._needs_all = not lacks_quorum
        else:
            self._failed_checks, self._checks_needed = 0, CHECKS_AFTER_OUTAGE
        return self._failed_checks >= self._checks_needed or self._isolated_checks >= CHECKS_AFTER_OUTAGE

    def became_unfit(self, now_s: float) -> None:
        self._relapses = self._relapses + 1 if now_s - self._unstable_at < REMEMBERED_S else 0
        self._unstable_at, self._failed_checks, self._isolated_checks = now_s, 0, 0

    def may_return(self, check: Check, now_s: float, *, is_heard: bool, is_needed: bool) -> bool:
        """Records a check of an unfit broker, and returns whether the broker is fit again.

        Args:
            is_heard: Whether the heartbeats of its observers arrive.
            is_needed: Whether no other broker is fit.
        """
        lacks_quorum = len(check.reached) < self._ack_quorum
        is_behind = (lacks_quorum or self._needs_all) and self._has_better_peer(check)
        if lacks_quorum or is_behind or not is_heard:
            self._unstable_at = now_s
        return not is_behind and (is_needed or now_s - self._unstable_at >= self.stable_s)

    def _has_better_peer(self, check: Check) -> bool:
        lacks_quorum = len(check.reached) < self._ack_quorum
        return any(len(peer) >= self._ack_quorum and (lacks_quorum or peer > check.reached) for peer in check.of_peers)
