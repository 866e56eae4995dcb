"""Ensembles with a rack limit, compared with a search through all combinations of bookies."""

import random
from collections import Counter
from collections.abc import Iterable
from itertools import combinations

import pytest

from magnetar.ledger.errors import NotEnoughBookies
from magnetar.ledger.placement.ensemble import choose_ensemble, choose_replacements, lacks_space, racks_of
from magnetar.ledger.quorum import Quorum
from magnetar.metadata.model.records import BookieRegistration, BookieState


def bookie(name: str, state: BookieState = BookieState.WRITABLE) -> BookieRegistration:
    """The first letter of the name is the rack, and "-" stands for none."""
    return BookieRegistration(name, "", name[0].strip("-"), state)


def is_strict(members: Iterable[str], limit: int) -> bool:
    sizes = Counter(name[0] for name in members if name)
    return "-" not in sizes and max(sizes.values(), default=0) <= limit


def test_strict_ensembles_are_as_full_as_possible_and_replacements_keep_the_limit() -> None:
    for seed in range(300):
        rng = random.Random(seed)
        names = [f"{rng.choice('aabbcd-')}{number}" for number in range(rng.randint(2, 8))]
        size = rng.randint(2, 5)
        limit = rng.randint(1, size - 1)
        quorum, registered = Quorum(size, size, limit + 1), [bookie(name) for name in names]
        most = max(n for n in range(size + 1) if any(is_strict(some, limit) for some in combinations(names, n)))
        if most <= limit:
            with pytest.raises(NotEnoughBookies, match="in other racks"):
                choose_ensemble(quorum, registered, 1, rng, rack_members_max=limit)
            continue
        members = list(choose_ensemble(quorum, registered, 1, rng, rack_members_max=limit))
        assert is_strict(members, limit)
        assert len(set(members) - {""}) == most
        failed = rng.sample(range(size), rng.randint(1, size))
        living = [one for one in registered if one.bookie_id not in [members[slot] for slot in failed]]
        recorded = racks_of(registered).items()
        spares = choose_replacements(
            quorum, members, failed, living, 1, rng, rack_members_max=limit, recorded_racks=recorded
        )
        assert is_strict([spares.get(slot, name) for slot, name in enumerate(members)], limit)
        changed = [[*members[:s], name, *members[s + 1 :]] for s in failed for name in names if name not in members]
        assert bool(spares) == any(is_strict(one, limit) for one in changed)


def test_four_replicas_in_two_racks_are_split_evenly_without_a_limit() -> None:
    registered = [bookie(f"{rack}{number}") for rack in "ab" for number in range(4)]
    assert all(is_strict(choose_ensemble(Quorum(4, 4, 3), registered, 1, random.Random(n)), 2) for n in range(50))


def test_a_strict_cursor_ledger_uses_reserved_space_if_only_one_rack_is_writable() -> None:
    quorum, registered = Quorum(3, 3, 2), [bookie("a1"), bookie("a2"), bookie("b1", BookieState.READ_ONLY)]
    assert not lacks_space(quorum, registered, 1)
    assert lacks_space(quorum, registered, 1, rack_members_max=1)
    assert "b1" in choose_ensemble(quorum, registered, 1, random.Random(1), reserve=True, rack_members_max=1)
