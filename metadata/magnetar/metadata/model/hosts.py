"""How the members of a ledger share hosts.

A bookie's host is its node, or the one in its advertised address. Racks come first: a host counts once for each rack
that its bookies are in, and no copy goes to a rack with more members for the sake of a host.

Pure: this module does no I/O.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator

from magnetar.metadata.model.records import VACANT, BookieRegistration, LedgerRecord


class Hosts:
    """The racks and hosts of some bookies. Other bookies are not counted.

    Args:
        targets: The bookies to which copies may move.

    Attributes:
        places: The rack and the host of each bookie.
        matter: Whether there are several hosts, and one of them has several bookies. Otherwise no choice of bookies
            spreads a ledger better than another.
    """

    def __init__(self, bookies: Iterable[BookieRegistration], targets: Collection[str] = ()) -> None:
        self.places = places = {bookie.bookie_id: (bookie.rack, bookie.host) for bookie in bookies}
        self.matter = len({host for _, host in places.values()}) > 1 and len(set(places.values())) < len(places)
        self.targets = targets
        self._verdicts: dict[tuple[frozenset[str], bool], bool] = {}

    def crowding(self, bookie: str, others: Iterable[str]) -> tuple[int, int]:
        """Returns how many of the other members are in the bookie's rack, and how many are on its host."""
        place = self.places[bookie]
        in_rack = [one for name in others if (one := self.places.get(name)) and one[0] == place[0]]
        return len(in_rack), in_rack.count(place)

    def crowds(self, record: LedgerRecord, source: str, target: str) -> bool:
        """Returns whether the target shares its host with more members than the source does, in any fragment."""
        return any(after[1] > before[1] for before, after in self._changes(record, source, target))

    def spreads(self, record: LedgerRecord, source: str, target: str) -> bool:
        """Returns whether replacing `source` with `target` spreads a fragment better over the hosts."""
        return any(is_better(before, after) for before, after in self._changes(record, source, target))

    def could_spread(self, record: LedgerRecord) -> bool:
        """Returns whether one move would spread a fragment better. Fragments with a missing member are ignored."""
        is_strict = record.rack_members_max > 0
        return self.matter and any(self._could_spread(frozenset(one.bookies), is_strict) for one in record.fragments)

    def _could_spread(self, members: frozenset[str], is_strict: bool) -> bool:
        if (members, is_strict) not in self._verdicts:
            self._verdicts[members, is_strict] = members <= self.places.keys() and any(
                is_better(before, self.crowding(target, members - {source}))
                for source in members
                if (before := self.crowding(source, members - {source}))[1]
                for target in self.targets
                if target not in members and (self.places[target][0] or not is_strict)
            )
        return self._verdicts[members, is_strict]

    def _changes(
        self, record: LedgerRecord, source: str, target: str
    ) -> Iterator[tuple[tuple[int, int], tuple[int, int]]]:
        """Yields the crowding of the source and of the target, for each fragment that the move changes."""
        if self.matter and source in self.places and target in self.places:
            for fragment in record.fragments:
                if source in fragment.bookies and target not in fragment.bookies:
                    others = [name for name in fragment.bookies if name not in (source, VACANT)]
                    yield self.crowding(source, others), self.crowding(target, others)


def is_better(before: tuple[int, int], after: tuple[int, int]) -> bool:
    """Returns whether a copy shares its host with fewer members than before, and its rack with no more."""
    return after[0] <= before[0] and after[1] < before[1]
