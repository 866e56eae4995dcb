"""The rule for failure domains, which new ledgers, ensemble changes, repair and moves all follow.

A bookie's *crowding* in a write set says how much it shares with the other members. Lower is better:

1. Its rack has no other member, or has some, or would hold an ack quorum (see `rack_level`).
2. The number of other members on its host.

A copy goes to a writable bookie with the lowest crowding. Every preference, whether for speed, a cordon, free space or
few ensembles, only chooses among those bookies. No rack or host then holds an ack quorum if some choice of writable
bookies avoids that. Only a drain may move a copy to a higher crowding.

Bookies without a rack count as one rack. A bookie's host is its node, or the one in its advertised address, and a host
counts once for each rack that its bookies are in.

Pure: this module does no I/O.
"""

from collections import Counter
from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping, Sequence

from magnetar.metadata.model.records import NEW_COPY, VACANT, BookieRegistration, LedgerRecord, write_sets

Place = tuple[str, str]
"""The rack and the host of a bookie."""
Crowding = tuple[int, int]
"""The level of a bookie's rack, and the number of other members on its host."""


def rack_level(others: int, ack_quorum: int) -> int:
    """Returns 0 for a rack without other members, 2 if one more gives the rack an ack quorum, and otherwise 1."""
    return 0 if not others else 1 if others + 1 < ack_quorum else 2


def crowding(place: Place, others: Iterable[Place | None], ack_quorum: int) -> Crowding:
    """Returns the crowding of a bookie among the other members of a write set. None stands for an unknown place."""
    in_rack = [one for one in others if one and one[0] == place[0]]
    return rack_level(len(in_rack), ack_quorum), in_rack.count(place)


def total(crowdings: Iterable[Crowding]) -> Crowding:
    """Adds up a bookie's crowding in several write sets."""
    levels = on_host = 0
    for one in crowdings:
        levels, on_host = levels + one[0], on_host + one[1]
    return levels, on_host


def spreads_host(before: Crowding, after: Crowding) -> bool:
    """Returns whether a copy shares its host with fewer members than before, in a rack that is no worse."""
    return after[0] <= before[0] and after[1] < before[1]


def better_racks[R: Hashable](used: Sequence[R], sizes: Mapping[R, int], ack_quorum: int) -> list[R]:
    """Returns the racks to which a copy should move from the write set's fullest rack.

    Args:
        used: The rack of each member.
        sizes: The number of bookies in each rack that may have members.
    """
    worst = rack_level(max(map(used.count, used)) - 1, ack_quorum) if len(set(used)) < len(used) else 0
    counts = ((rack, used.count(rack), size) for rack, size in sizes.items() if worst)
    return [rack for rack, count, size in counts if count < size and rack_level(count, ack_quorum) < worst]


def rack_sizes(racks: Iterable[str], *, is_strict: bool) -> Counter[str]:
    """Returns how many of the bookies in these racks a ledger may use, by rack."""
    return Counter(rack for rack in racks if rack or not is_strict)


def loses_rack(record: LedgerRecord, source: str, target: str, racks: Mapping[str, str]) -> bool:
    """Returns whether replacing `source` with `target` would spread a write set worse over the racks.

    Only the members listed in `racks` are counted.
    """
    return source in racks and any(after > before for before, after in _rack_changes(record, source, target, racks))


def gains_rack(record: LedgerRecord, source: str, target: str, racks: Mapping[str, str]) -> bool:
    """Returns whether replacing `source` with `target` would spread a write set better over the racks."""
    return source in racks and any(after < before for before, after in _rack_changes(record, source, target, racks))


def unknown_racks(record: LedgerRecord, source: str, target: str, racks: Mapping[str, str]) -> set[str]:
    """Returns the members that must be added to `racks` before the result of `loses_rack` is reliable.

    The set is empty if `source` and `target` are in the same rack, or if no bookie has a rack.
    """
    if racks.get(source) == racks[target] or not any(racks.values()):
        return set()
    return {name for others in _others(record, source, target) for name in (source, *others) if name not in racks}


def _rack_changes(
    record: LedgerRecord, source: str, target: str, racks: Mapping[str, str]
) -> Iterator[tuple[int, int]]:
    for others in _others(record, source, target):
        kept, quorum = [racks[name] for name in others if name in racks], record.ack_quorum
        yield rack_level(kept.count(racks[source]), quorum), rack_level(kept.count(racks[target]), quorum)


def _others(record: LedgerRecord, source: str, target: str) -> Iterator[list[str]]:
    """Yields the other members of each write set in which `target` can replace `source`, or be a new copy."""
    for fragment in record.fragments:
        yield from _others_in(fragment.bookies, record.write_quorum, source, target)


def _others_in(ensemble: tuple[str, ...], write_quorum: int, source: str, target: str) -> Iterator[list[str]]:
    for members in write_sets(ensemble, write_quorum) if target not in ensemble else ():
        if source in members or source == NEW_COPY:
            yield [name for name in members if name not in (source, VACANT)]


class Hosts:
    """The racks and hosts of some bookies. Other bookies are not counted.

    Args:
        targets: The bookies to which copies may move.

    Attributes:
        places: The rack and the host of each bookie.
        matter: Whether there are several hosts, and one of them has several bookies. Otherwise no choice of bookies
            spreads a ledger better over the hosts than another.
    """

    def __init__(self, bookies: Iterable[BookieRegistration], targets: Collection[str] = ()) -> None:
        self.places = places = {bookie.bookie_id: (bookie.rack, bookie.host) for bookie in bookies}
        self.matter = len({host for _, host in places.values()}) > 1 and len(set(places.values())) < len(places)
        self.targets = targets
        self._striped: dict[tuple[tuple[str, ...], int, int], bool] = {}
        self._verdicts: dict[tuple[frozenset[str], int, bool], bool] = {}

    def crowding(self, bookie: str, others: Iterable[str], ack_quorum: int) -> Crowding:
        """Returns the bookie's crowding among these other members."""
        level, on_host = crowding(self.places[bookie], map(self.places.get, others), ack_quorum)
        return level, on_host if self.matter else 0

    def crowding_after(self, record: LedgerRecord, source: str, target: str) -> Crowding:
        """Returns the target's highest crowding once it has replaced `source`."""
        found = (self.crowding(target, others, record.ack_quorum) for others in _others(record, source, target))
        return max(found, default=(0, 0))

    def crowds(self, record: LedgerRecord, source: str, target: str) -> bool:
        """Returns whether the move puts more members of a write set on one host, without gaining a better rack."""
        return any(spreads_host(after, before) for before, after in self._changes(record, source, target))

    def spreads(self, record: LedgerRecord, source: str, target: str) -> bool:
        """Returns whether replacing `source` with `target` spreads a write set better over the hosts."""
        return any(spreads_host(before, after) for before, after in self._changes(record, source, target))

    def could_spread(self, record: LedgerRecord) -> bool:
        """Returns whether one move would spread a fragment better. Fragments with a missing member are ignored."""
        if record.is_striped:
            return self.matter and self._could_spread_stripes(record)
        rules = record.ack_quorum, record.rack_members_max > 0
        return self.matter and any(self._could_spread(frozenset(one.bookies), *rules) for one in record.fragments)

    def _could_spread_stripes(self, record: LedgerRecord) -> bool:
        """A move changes several write sets here. It counts if it improves one, and makes none worse."""
        for members in (one.bookies for one in record.fragments if self.places.keys() >= set(one.bookies)):
            if (key := (members, record.write_quorum, record.ack_quorum)) not in self._striped:
                self._striped[key] = any(
                    any(spreads_host(*change) for change in changes)
                    and all(after[0] <= before[0] and after[1] <= before[1] for before, after in changes)
                    for source in members
                    for target in self.targets
                    if (changes := list(self._changes_in(members, record, source, target)))
                )
            if self._striped[key]:
                return True
        return False

    def _could_spread(self, members: frozenset[str], ack_quorum: int, is_strict: bool) -> bool:
        if (key := (members, ack_quorum, is_strict)) not in self._verdicts:
            self._verdicts[key] = members <= self.places.keys() and any(
                spreads_host(before, self.crowding(target, members - {source}, ack_quorum))
                for source in members
                if (before := self.crowding(source, members - {source}, ack_quorum))[1]
                for target in self.targets
                if target not in members and (self.places[target][0] or not is_strict)
            )
        return self._verdicts[key]

    def _changes(self, record: LedgerRecord, source: str, target: str) -> Iterator[tuple[Crowding, Crowding]]:
        """Yields the crowding of the source and of the target, for each write set that the move changes."""
        if self.matter and source in self.places and target in self.places:
            for fragment in record.fragments:
                yield from self._changes_in(fragment.bookies, record, source, target)

    def _changes_in(
        self, ensemble: tuple[str, ...], record: LedgerRecord, source: str, target: str
    ) -> Iterator[tuple[Crowding, Crowding]]:
        for others in _others_in(ensemble, record.write_quorum, source, target):
            yield self.crowding(source, others, record.ack_quorum), self.crowding(target, others, record.ack_quorum)
