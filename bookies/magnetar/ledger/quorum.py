"""Quorum arithmetic: which ensemble members store an entry, and how many responses prove whether it was acknowledged.

A replica is the index of a replica slot in an ensemble. Sets of replicas are bit masks, so counting them allocates
nothing. An ensemble has E slots, of which Qw store a given entry (the entry's write set). F <= Qw of these slots are
filled, and the rest are vacant.

An entry is acknowledged once Qa members have stored it. An entry counts as never acknowledged once F - Qa + 1 members
of its write set deny having it, because at most Qa - 1 members are then left that could have stored it.

Filling a vacant slot later does not invalidate such a count of denials. When a bookie fills a vacant slot, a new
fragment begins, or the current fragment is replaced if none of its entries was confirmed. Until that change is
committed, an acknowledgement needs Qa members that belong to both the old and the new ensemble, so the new member never
counts for the old fragment.

Pure: this module does no I/O.
"""

from collections.abc import Iterable, Iterator

from magnetar.metadata.model.records import VACANT, BookieRegistration, LedgerRecord

ENSEMBLE_SIZE_MAX = 32
"""The largest ensemble.

More members would help only with striping (a write quorum below the ensemble size), which is not the default.
"""


class Quorum:
    """The quorum arithmetic for one combination of ensemble size (E), write quorum (Qw) and ack quorum (Qa).

    There are only E distinct write sets, so they are all precomputed.

    Attributes:
        striped: Whether each member stores only some of the entries.
    """

    __slots__ = ("_write_masks", "_write_sets", "ack_quorum", "ensemble_size", "striped", "write_quorum")

    def __init__(self, ensemble_size: int, write_quorum: int, ack_quorum: int) -> None:
        if not ENSEMBLE_SIZE_MAX >= ensemble_size >= write_quorum >= ack_quorum >= 1:
            raise ValueError(
                f"quorums must satisfy E >= Qw >= Qa >= 1: ensemble_size=`{ensemble_size}` "
                f"write_quorum=`{write_quorum}` ack_quorum=`{ack_quorum}` ensemble_size_max=`{ENSEMBLE_SIZE_MAX}`"
            )
        self.ensemble_size = ensemble_size
        self.write_quorum = write_quorum
        self.ack_quorum = ack_quorum
        self.striped = ensemble_size != write_quorum
        self._write_sets = tuple(
            tuple((first + k) % ensemble_size for k in range(write_quorum)) for first in range(ensemble_size)
        )
        self._write_masks = tuple(mask_of(replicas) for replicas in self._write_sets)

    @classmethod
    def of(cls, record: LedgerRecord) -> Quorum:
        return cls(record.ensemble_size, record.write_quorum, record.ack_quorum)

    def __repr__(self) -> str:
        return f"Quorum({self.ensemble_size}/{self.write_quorum}/{self.ack_quorum})"

    @property
    def members_min(self) -> int:
        """The number of members with which every entry can get Qa acknowledgements, whichever slots are vacant."""
        return self.ensemble_size - self.write_quorum + self.ack_quorum

    def write_set(self, entry_id: int) -> tuple[int, ...]:
        """Returns the replicas that store the entry, in round-robin order."""
        return self._write_sets[entry_id % self.ensemble_size]

    def write_mask(self, entry_id: int) -> int:
        return self._write_masks[entry_id % self.ensemble_size]

    def is_denied(self, entry_id: int, denied: int, filled: int) -> bool:
        """Returns whether enough of the filled replicas deny having the entry to prove that it was never
        acknowledged.
        """
        return self._covers(self.write_mask(entry_id), denied, filled)

    def is_covered(self, known: int, filled: int) -> bool:
        """Returns whether enough filled replicas responded that every acknowledged entry is on at least one of them."""
        return all(self._covers(mask, known, filled) for mask in self._write_masks)

    def _covers(self, write_mask: int, answered: int, filled: int) -> bool:
        """Returns whether F - Qa + 1 of the F members responded. At least one must respond, even if F < Qa."""
        needed = (write_mask & filled).bit_count() - self.ack_quorum + 1
        return (write_mask & filled & answered).bit_count() >= max(needed, 1)

    def can_acknowledge(self, responding: int) -> bool:
        """Returns whether every write set has an ack quorum among these replicas."""
        return all((mask & responding).bit_count() >= self.ack_quorum for mask in self._write_masks)


def mask_of(replicas: Iterable[int]) -> int:
    mask = 0
    for replica in replicas:
        mask |= 1 << replica
    return mask


def replicas_of(mask: int) -> Iterator[int]:
    """Yields the replicas in a mask, lowest first."""
    while mask:
        lowest = mask & -mask
        yield lowest.bit_length() - 1
        mask ^= lowest


def is_recoverable(record: LedgerRecord, registered: Iterable[BookieRegistration]) -> bool:
    """Returns whether enough members of the last fragment can report where the ledger ends.

    A member counts if it has a session and has not lost the ledger's entries.
    """
    knowing = {bookie.bookie_id for bookie in registered if record.ledger_id >= bookie.ledger_floor}
    members = record.fragments[-1].bookies
    known = mask_of(replica for replica, bookie in enumerate(members) if bookie in knowing)
    return Quorum.of(record).is_covered(known, filled_mask(members))


def filled_mask(bookies: Iterable[str]) -> int:
    """Returns the mask of the replicas whose slots are not vacant."""
    return mask_of(replica for replica, bookie in enumerate(bookies) if bookie != VACANT)
