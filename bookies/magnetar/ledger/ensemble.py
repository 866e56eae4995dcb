"""Which bookies form an ensemble. Pure: the registered bookies and a source of randomness are arguments.

Rules:
1. Only bookies that accept new entries of this ledger are eligible: WRITABLE, and with a floor not above the ledger. A
   ledger that may use the reserve of read-only bookies is created on them if there are not enough others.
2. Members are in distinct racks while there are unused ones; after that, in any. A slot is never left vacant for the
   sake of racks. Bookies without a rack count as one rack.
3. Among equals the draw is weighted by free disk space, at most WEIGHT_RATIO_MAX times the median's.
4. A replacement gets the replica slot of the bookie that it replaces; the other members keep theirs.
5. Replica slots may stay vacant while every write set has its ack quorum.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Protocol

from magnetar.ledger.errors import NotEnoughBookies
from magnetar.ledger.quorum import Quorum, filled_mask
from magnetar.metadata.model.records import VACANT, BookieRegistration, BookieState, LedgerRecord

WEIGHT_RATIO_MAX = 3
"""An empty bookie among full ones gets at most so many times its share: else it would become a hot spot."""


class Randomness(Protocol):
    def random(self) -> float:
        """A number in [0, 1)."""
        ...


def is_eligible(bookie: BookieRegistration, ledger_id: int) -> bool:
    """True if the bookie accepts ordinary adds to the ledger. An incomplete store refuses ids below its floor."""
    return bookie.state is BookieState.WRITABLE and ledger_id >= bookie.ledger_floor


def lacks_space(quorum: Quorum, registered: Sequence[BookieRegistration], ledger_id: int) -> bool:
    """True if no ledger for messages can be created before read-only bookies have space again."""
    eligible = sum(is_eligible(bookie, ledger_id) for bookie in registered)
    return eligible < quorum.members_min and any(bookie.state is BookieState.READ_ONLY for bookie in registered)


def lacks_racks(record: LedgerRecord, racks: Mapping[str, str]) -> bool:
    """True if a fragment is in fewer racks than it could be. False if the ledger lacks a member.

    racks   of the bookies that count: those that have a session and are not being drained
    """
    used = [{racks.get(name) for name in fragment.bookies} for fragment in record.fragments]
    if any(None in some for some in used):
        return False
    most = len(set(racks.values()))
    return any(len(some) < min(len(f.bookies), most) for some, f in zip(used, record.fragments, strict=True))


def loses_rack(record: LedgerRecord, source: str, target: str, racks: Mapping[str, str]) -> bool:
    """True if a fragment is in fewer racks once `target` replaces `source`. Counts the members that `racks` names."""
    for others in _others(record, source, target):
        kept = {racks[name] for name in others if name in racks}
        if racks[target] in kept and source in racks and racks[source] not in kept:
            return True
    return False


def unknown_racks(record: LedgerRecord, source: str, target: str, racks: Mapping[str, str]) -> set[str]:
    """The members that `racks` must name before `loses_rack` is right. None if the rack stays the same, or if there are
    no racks."""
    if racks.get(source) == racks[target] or not any(racks.values()):
        return set()
    fragments = _others(record, source, target)
    return {name for others in fragments for name in (source, *others) if name not in racks}


def _others(record: LedgerRecord, source: str, target: str) -> list[list[str]]:
    """The other members of each fragment in which `target` can replace `source`."""
    fragments = [fragment.bookies for fragment in record.fragments if source in fragment.bookies]
    return [[name for name in f if name not in (source, VACANT)] for f in fragments if target not in f]


def choose_ensemble(
    quorum: Quorum,
    registered: Sequence[BookieRegistration],
    ledger_id: int,
    rng: Randomness,
    *,
    rack: str | None = None,
    reserve: bool = False,
) -> tuple[str, ...]:
    """A new ledger's ensemble, one member in `rack` if possible; slots without an eligible bookie are VACANT.

    `reserve`: its entries may use the reserve of read-only bookies.

    Raises NotEnoughBookies if some write set would have fewer members than an acknowledgement needs.
    """
    if reserve and lacks_space(quorum, registered, ledger_id):
        registered = [
            replace(bookie, state=BookieState.WRITABLE) if bookie.state is BookieState.READ_ONLY else bookie
            for bookie in registered
        ]
    ensemble = [VACANT] * quorum.ensemble_size
    chosen = _draw(ensemble, range(quorum.ensemble_size), registered, ledger_id, rng, avoid=(), rack=rack)
    for replica, bookie in chosen.items():
        ensemble[replica] = bookie
    if not quorum.can_acknowledge(filled_mask(ensemble)):
        raise NotEnoughBookies(quorum.members_min, len(chosen))
    return tuple(ensemble)


def choose_replacements(
    ensemble: Sequence[str],
    replicas: Sequence[int],
    registered: Sequence[BookieRegistration],
    ledger_id: int,
    rng: Randomness,
    *,
    avoid: Collection[str] = (),
) -> dict[int, str]:
    """Spare bookies for these replicas, or for some if there are too few; never a member, never one to avoid."""
    return _draw(ensemble, replicas, registered, ledger_id, rng, avoid=avoid, rack=None)


def _draw(
    ensemble: Sequence[str],
    replicas: Sequence[int],
    registered: Sequence[BookieRegistration],
    ledger_id: int,
    rng: Randomness,
    *,
    avoid: Collection[str],
    rack: str | None,
) -> dict[int, str]:
    candidates = {
        bookie.bookie_id: bookie
        for bookie in sorted(registered, key=lambda bookie: bookie.bookie_id)
        if is_eligible(bookie, ledger_id) and bookie.bookie_id not in avoid and bookie.bookie_id not in ensemble
    }
    racks = {bookie.bookie_id: bookie.rack for bookie in registered}
    used = {racks[name] for replica, name in enumerate(ensemble) if name in racks and replica not in replicas}
    weights = _weights(candidates)
    drawn: dict[int, str] = {}
    for replica in replicas:
        if not candidates:
            break
        preferred = [name for name, bookie in candidates.items() if bookie.rack == rack] if rack and not drawn else []
        elsewhere = [name for name, bookie in candidates.items() if bookie.rack not in used]
        name = _weighted(preferred or elsewhere or list(candidates), weights, rng)
        used.add(candidates.pop(name).rack)
        drawn[replica] = name
    return drawn


def _weights(candidates: Mapping[str, BookieRegistration]) -> dict[str, float]:
    free = sorted(bookie.disk_free_bytes for bookie in candidates.values())
    if not free or free[-1] <= 0:
        return dict.fromkeys(candidates, 1.0)
    ceiling = max(1, free[len(free) // 2] * WEIGHT_RATIO_MAX)
    return {name: float(max(1, min(bookie.disk_free_bytes, ceiling))) for name, bookie in candidates.items()}


def _weighted(names: Sequence[str], weights: Mapping[str, float], rng: Randomness) -> str:
    target = rng.random() * sum(weights[name] for name in names)
    for name in names:
        target -= weights[name]
        if target < 0:
            return name
    return names[-1]
