"""Arranges a striped ensemble so that each of its write sets spans as many racks and hosts as possible.

Without striping, only the set of members matters. With striping, an entry is stored on consecutive members, so their
order matters too. Some ensembles cannot be perfect: with 3/2/2 and two racks, one write set is always within a rack.
An arrangement therefore counts as the best if no exchange of two members and no replacement of one improves it.

Pure: this module does no I/O.
"""

from collections.abc import Collection, Iterator, Sequence
from functools import lru_cache
from itertools import combinations

from magnetar.ledger.placement.domains import Crowding, Place, crowding, total
from magnetar.metadata.model.records import write_sets


def repeats(places: tuple[Place, ...], write_quorum: int, ack_quorum: int) -> Crowding:
    """Returns the total crowding of filling each write set, one member after the other."""
    sets = write_sets(places, write_quorum)
    return total(crowding(place, one[:count], ack_quorum) for one in sets for count, place in enumerate(one))


def crowding_in_slot(
    ensemble: Sequence[Place | None], replica: int, write_quorum: int, ack_quorum: int, place: Place
) -> Crowding:
    """Returns the total crowding of a bookie in the write sets of the replica slot."""
    others = tuple(None if slot == replica else one for slot, one in enumerate(ensemble))
    if write_quorum >= len(ensemble):
        return crowding(place, others, ack_quorum)
    sets = write_sets(others, write_quorum)
    return total(crowding(place, sets[(replica - back) % len(sets)], ack_quorum) for back in range(write_quorum))


@lru_cache(maxsize=4096)
def improved(
    places: tuple[Place, ...], write_quorum: int, ack_quorum: int, spares: frozenset[Place]
) -> tuple[Place, ...] | None:
    """Returns the best arrangement that one change reaches, or None if none is better.

    `spares` has the places of the bookies that could replace a member.
    """
    if (before := repeats(places, write_quorum, ack_quorum)) == (0, 0):
        return None
    best = min(_changes(places, spares), key=lambda one: repeats(one, write_quorum, ack_quorum), default=places)
    return best if repeats(best, write_quorum, ack_quorum) < before else None


def _changes(places: tuple[Place, ...], spares: Collection[Place]) -> Iterator[tuple[Place, ...]]:
    for first, second in combinations(range(len(places)), 2):
        exchanged = list(places)
        exchanged[first], exchanged[second] = places[second], places[first]
        yield tuple(exchanged)
    for replica in range(len(places)):
        yield from ((*places[:replica], spare, *places[replica + 1 :]) for spare in sorted(spares))
