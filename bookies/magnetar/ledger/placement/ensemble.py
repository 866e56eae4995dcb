"""Chooses the bookies that form a ledger's ensemble.

The ensemble is the list of bookies that store the ledger, and each position in it is a *replica slot*. An entry's
*write set* is the part of the ensemble that stores that entry.

Rules:
1. A bookie is eligible only if it accepts new entries of the ledger: it is WRITABLE, and it has not lost data since the
   ledger's id was allocated. Some ledgers, such as cursor ledgers, may use the disk space that read-only bookies keep
   in reserve. Such a ledger is placed on read-only bookies if there are not enough writable ones.
2. Each member goes where it shares the least with the others (see `domains.py`).
3. Among those bookies, cordoned ones are the last choice. So are then, within the rack that has the fewest members,
   slow bookies, those that a broker cannot reach, and nearly full ones unless the choice is random. Among the rest, the
   broker's preference decides (see `ensembles/current.py`). Without one, the choice is random, weighted by free disk
   space. A weight is capped at WEIGHT_RATIO_MAX times the median.
4. A replacement takes the replica slot of the bookie that it replaces. The other members keep their slots.
5. Replica slots may stay vacant as long as every write set has enough members for an ack quorum.
6. With strict placement (see `replication.py`), a bookie is chosen only if it has a rack and that rack stays within the
   ledger's limit. If no bookie fits, a slot stays vacant or keeps its failed member. A failed member counts towards its
   rack's limit until it has been replaced, because it may respond again. Without strict placement, a slot never stays
   vacant because of racks.
7. With striping, the racks and hosts of each write set come before those of the whole ensemble (see `striping.py`).

Pure: the registered bookies and the source of randomness are passed as arguments.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Protocol

from magnetar.ledger.errors import NotEnoughBookies
from magnetar.ledger.placement.domains import Hosts, Place, better_racks, rack_sizes
from magnetar.ledger.placement.striping import crowding_in_slot, improved
from magnetar.ledger.quorum import Quorum, filled_mask
from magnetar.metadata.model.racks import fits_rack
from magnetar.metadata.model.records import VACANT, BookieRegistration, BookieState, LedgerRecord

WEIGHT_RATIO_MAX = 3
"""Caps a bookie's weight at this multiple of the median, so that one empty bookie does not get most new ledgers."""
FREE_SHARE_MIN = 0.10
"""A disk with a smaller free fraction is nearly full."""


class Randomness(Protocol):
    def random(self) -> float:
        """Returns a number in [0, 1)."""
        ...


@dataclass(frozen=True, slots=True)
class Preference:
    """How to choose among the bookies that suit the racks and hosts equally well.

    Attributes:
        avoided: The bookies that are the last choice.
        rank: The bookie with the lowest rank is chosen. If it is None, the choice is random.
    """

    avoided: Collection[str] = ()
    rank: Callable[[str], tuple[float, ...]] | None = None


NO_PREFERENCE = Preference()


def is_eligible(bookie: BookieRegistration, ledger_id: int) -> bool:
    """Returns whether the bookie accepts new entries from the ledger's writer.

    A bookie that has lost data rejects the ledgers whose ids were allocated before the loss, because it may have
    forgotten that they were fenced.
    """
    return bookie.state is BookieState.WRITABLE and ledger_id >= bookie.ledger_floor


def lacks_space(
    quorum: Quorum, registered: Sequence[BookieRegistration], ledger_id: int, rack_members_max: int = 0
) -> bool:
    """Returns whether no message ledger can be created until read-only bookies have free space again."""
    eligible = members_possible((bookie for bookie in registered if is_eligible(bookie, ledger_id)), rack_members_max)
    return eligible < quorum.members_min and any(bookie.state is BookieState.READ_ONLY for bookie in registered)


def members_possible(bookies: Iterable[BookieRegistration], rack_members_max: int = 0) -> int:
    """Returns how many of the bookies can be members of one ensemble, given a limit for each rack (0 for none)."""
    sizes = Counter(bookie.rack for bookie in bookies)
    if not rack_members_max:
        return sizes.total()
    return sum(min(size, rack_members_max) for rack, size in sizes.items() if rack)


def could_gain_rack(
    record: LedgerRecord, registered: Collection[BookieRegistration], silent: Collection[str] = ()
) -> bool:
    """Returns whether a new ledger would be fully replicated, and span more racks or hosts than a fragment of this one.

    Fragments with a vacant slot or an unregistered member are ignored, because their racks are not known. A new
    ledger would not keep `silent` bookies, so they offer no further host.
    """
    known = {bookie.bookie_id: bookie for bookie in registered}
    complete = [one.bookies for one in record.fragments if known.keys() >= set(one.bookies)]
    writable = [bookie for bookie in registered if bookie.state is BookieState.WRITABLE]
    if members_possible(writable, record.rack_members_max) < record.ensemble_size:
        return False
    if record.is_striped:
        hosts, quorum = hosts_of(registered, silent), Quorum.of(record)
        return any(_better_places(one, quorum, hosts.places, hosts.targets) for one in complete)
    ensembles = [[known[name] for name in one] for one in complete]
    sizes = rack_sizes((bookie.rack for bookie in writable), is_strict=record.rack_members_max > 0)
    if any(better_racks([bookie.rack for bookie in members], sizes, record.ack_quorum) for members in ensembles):
        return True
    # Brokers ask this for each open ledger again and again, so the hosts are examined only if members share one.
    shares_host = any(len({bookie.host for bookie in members}) < len(members) for members in ensembles)
    return shares_host and hosts_of(registered, silent).could_spread(record)


def _better_places(
    ensemble: Sequence[str], quorum: Quorum, places: Mapping[str, Place], usable: Iterable[str]
) -> tuple[Place, ...] | None:
    """Returns a better arrangement of a striped ensemble, or None. Bookies in `usable` may replace a member."""
    spares = frozenset(places[name] for name in usable if name not in ensemble)
    return improved(tuple(places[name] for name in ensemble), quorum.write_quorum, quorum.ack_quorum, spares)


def unreachable(bookies: Collection[BookieRegistration]) -> dict[str, list[str]]:
    """Returns the bookies that some brokers cannot reach, each with those brokers.

    A broker that reaches no bookie is ignored, because no choice of bookies helps it.
    """
    if not any(bookie.unreached_by for bookie in bookies):
        return {}
    isolated = set.intersection(*(set(bookie.unreached_by) for bookie in bookies))
    return {one.bookie_id: brokers for one in bookies if (brokers := sorted(set(one.unreached_by) - isolated))}


def hosts_of(bookies: Collection[BookieRegistration], silent: Collection[str] = ()) -> Hosts:
    """Returns the hosts of the bookies. Copies may spread to the writable ones that the brokers can reach."""
    cut_off = {*unreachable(bookies), *silent}
    writable = (one.bookie_id for one in bookies if one.state is BookieState.WRITABLE)
    return Hosts(bookies, [name for name in writable if name not in cut_off])


def usable_bookies(bookies: Collection[BookieRegistration], avoided: Collection[str]) -> set[str]:
    """Returns the bookies that may share a broker's writes. Nearly full ones count only if their rack has no others."""
    found = _in_service(bookies, avoided)
    racks_with_room = {one.rack for one in found if not _is_nearly_full(one)}
    return {one.bookie_id for one in found if not _is_nearly_full(one) or one.rack not in racks_with_room}


def _in_service(bookies: Collection[BookieRegistration], avoided: Collection[str]) -> list[BookieRegistration]:
    cut_off = {*unreachable(bookies), *avoided, *(one.bookie_id for one in bookies if one.cordoned)}
    return [one for one in bookies if one.state is BookieState.WRITABLE and one.bookie_id not in cut_off]


def _is_nearly_full(bookie: BookieRegistration) -> bool:
    return bookie.available_bytes < FREE_SHARE_MIN * bookie.disk_total_bytes


def lacks_racks(record: LedgerRecord, racks: Mapping[str, str]) -> bool:
    """Returns whether a write set spans fewer racks than it could. Returns False if the ledger is missing a member.

    Args:
        record: The ledger record.
        racks: The rack of each bookie that has a session and is not being drained. Other bookies count as missing.
    """
    if any(name not in racks for fragment in record.fragments for name in fragment.bookies):
        return False
    if record.is_striped:
        return any(_has_better_racks(record, fragment.bookies, racks) for fragment in record.fragments)
    sizes = rack_sizes(racks.values(), is_strict=record.rack_members_max > 0)
    used = ([racks[name] for name in fragment.bookies] for fragment in record.fragments)
    return any(better_racks(some, sizes, record.ack_quorum) for some in used)


def _has_better_racks(record: LedgerRecord, ensemble: Sequence[str], racks: Mapping[str, str]) -> bool:
    """Each member of the striped ensemble gets a host of its own here, so that only the racks count."""
    places = tuple((racks[name], str(replica)) for replica, name in enumerate(ensemble))
    spares = frozenset((rack, "") for name, rack in racks.items() if name not in ensemble)
    return improved(places, record.write_quorum, record.ack_quorum, spares) is not None


def racks_of(registered: Iterable[BookieRegistration]) -> dict[str, str]:
    """Returns the rack of each bookie by its id."""
    return {bookie.bookie_id: bookie.rack for bookie in registered}


def choose_ensemble(
    quorum: Quorum,
    registered: Sequence[BookieRegistration],
    ledger_id: int,
    rng: Randomness,
    *,
    rack: str | None = None,
    reserve: bool = False,
    rack_members_max: int = 0,
    preference: Preference = NO_PREFERENCE,
) -> tuple[str, ...]:
    """Returns the ensemble for a new ledger. Slots for which there is no eligible bookie are VACANT.

    If possible, one member is placed in `rack`. If `reserve` is true, the ledger's entries may use the reserved space
    of read-only bookies.

    Raises:
        NotEnoughBookies: A write set would have too few members for an ack quorum.
    """
    if reserve and lacks_space(quorum, registered, ledger_id, rack_members_max):
        registered = [
            replace(bookie, state=BookieState.WRITABLE) if bookie.state is BookieState.READ_ONLY else bookie
            for bookie in registered
        ]
    ensemble = [VACANT] * quorum.ensemble_size
    candidates = [bookie for bookie in registered if is_eligible(bookie, ledger_id)]
    slots, racks = range(quorum.ensemble_size), racks_of(registered)
    chosen = _draw(ensemble, slots, candidates, registered, racks, rack_members_max, rng, quorum, preference, rack)
    for replica, bookie in chosen.items():
        ensemble[replica] = bookie
    if not quorum.can_acknowledge(filled_mask(ensemble)):
        raise NotEnoughBookies(quorum.members_min, len(chosen), rack_members_max)
    if VACANT in ensemble:
        return tuple(ensemble)
    if quorum.striped:
        return _arranged(ensemble, quorum, candidates, registered, rng, preference)
    # Readers prefer the first slots, so ledgers with the same members do not all start with the same one.
    first = ledger_id % len(ensemble) if preference.rank else 0
    return (*ensemble[first:], *ensemble[:first])


def _arranged(
    ensemble: Sequence[str],
    quorum: Quorum,
    candidates: Sequence[BookieRegistration],
    registered: Sequence[BookieRegistration],
    rng: Randomness,
    preference: Preference,
) -> tuple[str, ...]:
    """Improves a striped ensemble until `could_gain_rack` finds nothing. Each step lowers `striping.repeats`."""
    hosts, dislikes = Hosts(registered), _dislikes(candidates, registered, preference)
    weights = weights_of({bookie.bookie_id: bookie for bookie in candidates})
    while (places := _better_places(ensemble, quorum, hosts.places, weights)) is not None:
        left, arranged = list(ensemble), list[str]()
        for place in places:
            if (name := next((one for one in left if hosts.places[one] == place), None)) is not None:
                left.remove(name)
            else:
                spares = {n: dislikes[n] for n in sorted(weights) if hosts.places[n] == place and n not in ensemble}
                name = _best(spares, weights, rng, preference)
            arranged.append(name)
        ensemble = arranged
    return tuple(ensemble)


def choose_replacements(
    quorum: Quorum,
    ensemble: Sequence[str],
    replicas: Sequence[int],
    registered: Sequence[BookieRegistration],
    ledger_id: int,
    rng: Randomness,
    *,
    avoid: Collection[str] = (),
    rack_members_max: int = 0,
    recorded_racks: Iterable[tuple[str, str]] = (),
    preference: Preference = NO_PREFERENCE,
) -> dict[int, str]:
    """Returns a spare bookie for each of the replicas, or for only some of them if there are too few spares.

    Current members of the ensemble and bookies in `avoid` are never chosen. For strict placement, pass the
    `rack_members_max` and `racks` of the ledger's record, which knows the racks of members that are not registered.
    """
    candidates = [
        bookie
        for bookie in registered
        if is_eligible(bookie, ledger_id) and bookie.bookie_id not in avoid and bookie.bookie_id not in ensemble
    ]
    racks = dict(recorded_racks) | racks_of(registered)
    return _draw(ensemble, replicas, candidates, registered, racks, rack_members_max, rng, quorum, preference)


def _draw(
    ensemble: Sequence[str],
    replicas: Sequence[int],
    candidates: Sequence[BookieRegistration],
    registered: Sequence[BookieRegistration],
    racks: Mapping[str, str],
    rack_members_max: int,
    rng: Randomness,
    quorum: Quorum,
    preference: Preference,
    first_rack: str | None = None,
) -> dict[int, str]:
    weights = weights_of({bookie.bookie_id: bookie for bookie in candidates})
    left, members = sorted(weights), list(ensemble)
    known, dislikes = Hosts(registered).places, _dislikes(candidates, registered, preference)
    staying = [VACANT if replica in replicas else name for replica, name in enumerate(ensemble)]
    # The host of a member without a session is unknown, but the ledger's record may have its rack.
    places = [known.get(name) or ((racks[name], name) if name in racks else None) for name in staying]
    in_rack, on_host = Counter(place[0] for place in places if place), Counter(places)
    drawn: dict[int, str] = {}
    for replica in replicas:
        fitting = [name for name in left if fits_rack(members, replica, name, racks, rack_members_max)]
        if not fitting:
            continue
        ranks = {}
        for one in fitting:
            place, (is_cordoned, is_avoided) = known[one], dislikes[one]
            crowding = crowding_in_slot(places, replica, quorum.write_quorum, quorum.ack_quorum, place)
            is_far = bool(first_rack) and not drawn and place[0] != first_rack
            ranks[one] = *crowding, is_cordoned, is_far, in_rack[place[0]], is_avoided, on_host[place]
        name = _best(ranks, weights, rng, preference)
        left.remove(name)
        drawn[replica] = members[replica] = name
        places[replica] = place = known[name]
        in_rack[place[0]] += 1
        on_host[place] += 1
    return drawn


def _dislikes(
    candidates: Sequence[BookieRegistration], registered: Sequence[BookieRegistration], preference: Preference
) -> dict[str, tuple[bool, bool]]:
    """Returns whether each candidate is cordoned, and whether it is avoided for another reason."""
    avoided = {*unreachable(registered), *preference.avoided}
    if preference.rank:
        avoided.update(bookie.bookie_id for bookie in candidates if _is_nearly_full(bookie))
    return {bookie.bookie_id: (bookie.cordoned, bookie.bookie_id in avoided) for bookie in candidates}


def _best(
    ranks: Mapping[str, tuple[int, ...]], weights: Mapping[str, float], rng: Randomness, preference: Preference
) -> str:
    lowest = min(ranks.values())
    suitable = [name for name, rank in ranks.items() if rank == lowest]
    return min(suitable, key=preference.rank) if preference.rank else _weighted(suitable, weights, rng)


def weights_of(candidates: Mapping[str, BookieRegistration]) -> dict[str, float]:
    free = sorted(bookie.available_bytes for bookie in candidates.values())
    if not free or free[-1] <= 0:
        return dict.fromkeys(candidates, 1.0)
    ceiling = max(1, free[len(free) // 2] * WEIGHT_RATIO_MAX)
    return {name: float(max(1, min(bookie.available_bytes, ceiling))) for name, bookie in candidates.items()}


def _weighted(names: Sequence[str], weights: Mapping[str, float], rng: Randomness) -> str:
    target = rng.random() * sum(weights[name] for name in names)
    for name in names:
        target -= weights[name]
        if target < 0:
            return name
    return names[-1]
