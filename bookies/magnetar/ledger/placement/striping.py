"""Arranges a striped ensemble so that each of its write sets spans as many racks and hosts as possible.

Without striping, only the set of members matters. With striping, an entry is stored on consecutive members, so their
order matters too. Some ensembles cannot be perfect: with 3/2/2 and two racks, one write set is always within a rack.
An arrangement therefore counts as the best if no exchange of two members and no replacement of one improves it.

Pure: this module does no I/O.
"""

from collections.abc import Collection, Iterator, Sequence
from functools import lru_cache
from itertools import combinations

from magnetar.metadata.model.records import write_sets

Place = tuple[str, str]
"""The rack and the host of a bookie."""


def repeats(places: tuple[Place, ...], write_quorum: int) -> tuple[int, int]:
    """Returns how many copies, over all write sets, are in a rack and on a host that already have one."""
    sets = write_sets(places, write_quorum)
    in_racks = sum(len(members) - len({rack for rack, _ in members}) for members in sets)
    return in_racks, sum(len(members) - len(set(members)) for members in sets)


def shared_sets(ensemble: Sequence[Place | None], replica: int, write_quorum: int, place: Place) -> tuple[int, int]:
    """Returns how many write sets of the replica slot have another member in this rack, and on this host."""
    others = tuple(None if slot == replica else one for slot, one in enumerate(ensemble))
    sets = write_sets(others, write_quorum)
    own = [sets[(replica - back) % len(sets)] for back in range(write_quorum)]
    return sum(any(one and one[0] == place[0] for one in members) for members in own), sum(place in one for one in own)


@lru_cache(maxsize=4096)
def improved(places: tuple[Place, ...], write_quorum: int, spares: frozenset[Place]) -> tuple[Place, ...] | None:
    """Returns the best arrangement that one change reaches, or None if none is better.

    `spares` has the places of the bookies that could replace a member.
    """
    if (before := repeats(places, write_quorum)) == (0, 0):
        return None
    best = min(_changes(places, spares), key=lambda one: repeats(one, write_quorum), default=places)
    return best if repeats(best, write_quorum) < before else None


def _changes(places: tuple[Place, ...], spares: Collection[Place]) -> Iterator[tuple[Place, ...]]:
    for first, second in combinations(range(len(places)), 2):
        exchanged = list(places)
        exchanged[first], exchanged[second] = places[second], places[first]
        yield tuple(exchanged)
    for replica in range(len(places)):
        yield from ((*places[:replica], spare, *places[replica + 1 :]) for spare in sorted(spares))
