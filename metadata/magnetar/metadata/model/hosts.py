"""How the members of a ledger share hosts.

A bookie's host is its node, or the one in its advertised address. Racks come first: a host counts once for each rack
that its bookies are in, and no copy goes to a rack with more members for the sake of a host.

Pure: this module does no I/O.
"""

from collections.abc import Collection, Iterable, Iterator

from magnetar.metadata.model.records import VACANT, BookieRegistration, LedgerRecord, write_sets

Crowding = tuple[int, int]
"""How many other members are in a bookie's rack, and how many are on its host."""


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
        self._striped: dict[tuple[tuple[str, ...], int], bool] = {}
        self._verdicts: dict[tuple[frozenset[str], bool], bool] = {}

    def crowding(self, bookie: str, others: Iterable[str]) -> tuple[int, int]:
        """Returns how many of the other members are in the bookie's rack, and how many are on its host."""
        place = self.places[bookie]
        in_rack = [one for name in others if (one := self.places.get(name)) and one[0] == place[0]]
        return len(in_rack), in_rack.count(place)

    def crowds(self, record: LedgerRecord, source: str, target: str) -> bool:
        """Returns whether the target shares its host with more members than the source does, in any write set."""
        return any(after[1] > before[1] for before, after in self._changes(record, source, target))

    def spreads(self, record: LedgerRecord, source: str, target: str) -> bool:
        """Returns whether replacing `source` with `target` spreads a write set better over the hosts."""
        return any(is_better(before, after) for before, after in self._changes(record, source, target))

    def could_spread(self, record: LedgerRecord) -> bool:
        """Returns whether one move would spread a fragment better. Fragments with a missing member are ignored."""
        if record.is_striped:
            return self.matter and self._could_spread_stripes(record)
        is_strict = record.rack_members_max > 0
        return self.matter and any(self._could_spread(frozenset(one.bookies), is_strict) for one in record.fragments)

    def _could_spread_stripes(self, record: LedgerRecord) -> bool:
        """A move changes several write sets here. It counts if it improves one, and makes none worse."""
        for members in (one.bookies for one in record.fragments if self.places.keys() >= set(one.bookies)):
            if (key := (members, record.write_quorum)) not in self._striped:
                self._striped[key] = any(
                    any(is_better(*change) for change in changes)
                    and all(after[0] <= before[0] and after[1] <= before[1] for before, after in changes)
                    for source in members
                    for target in self.targets
                    if (changes := list(self._changes_in(members, record.write_quorum, source, target)))
                )
            if self._striped[key]:
                return True
        return False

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

    def _changes(self, record: LedgerRecord, source: str, target: str) -> Iterator[tuple[Crowding, Crowding]]:
        """Yields the crowding of the source and of the target, for each write set that the move changes."""
        if self.matter and source in self.places and target in self.places:
            for fragment in record.fragments:
                yield from self._changes_in(fragment.bookies, record.write_quorum, source, target)

    def _changes_in(
        self, ensemble: tuple[str, ...], write_quorum: int, source: str, target: str
    ) -> Iterator[tuple[Crowding, Crowding]]:
        for members in write_sets(ensemble, write_quorum) if target not in ensemble else ():
            if source in members:
                others = [name for name in members if name not in (source, VACANT)]
                yield self.crowding(source, others), self.crowding(target, others)


def is_better(before: tuple[int, int], after: tuple[int, int]) -> bool:
    """Returns whether a copy shares its host with fewer members than before, and its rack with no more."""
    return after[0] <= before[0] and after[1] < before[1]
