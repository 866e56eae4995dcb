"""Explores every state of a small model of the barrier: one shard, three bookies, and an ack quorum of two.

The store's history is fixed. Revision 1 links ledger A, revision 2 links its successor B, and revision 3 replaces A by
B, as the last step of a cursor roll does. Bookies copy revisions one by one, and delete A after revision 3. In every
state, the store may be lost together with any one bookie. The newest remaining copy must then find what was confirmed.
"""

from itertools import combinations
from typing import NamedTuple

import pytest

BOOKIES, ACK_QUORUM = range(3), 2
CURRENT = {0: None, 1: "A", 2: "A", 3: "B"}
"""The ledger from which a recovery reads the state, by revision."""


class Rules(NamedTuple):
    copies_needed: int = ACK_QUORUM
    barriers: frozenset[int] = frozenset({1, 2, 3})
    collector_waits: bool = True
    freezes: bool = True


class State(NamedTuple):
    store: int = 0
    adopted: int = 0
    """The last revision on which the broker relies."""
    copies: tuple[int, ...] = (0, 0, 0)
    deleted: frozenset[int] = frozenset()
    """The bookies that have deleted ledger A."""
    confirmed: frozenset[str] = frozenset()
    """The ledgers in which the broker has confirmed a change. B begins with a snapshot of A."""
    frozen: frozenset[int] = frozenset()
    rebuilt: int | None = None
    """The revision that a rebuild has taken from the frozen bookies, while the old store and broker still run."""


def moves(state, rules):
    if state.store == state.adopted < 3:
        yield state._replace(store=state.store + 1)
    copied = sum(revision >= state.store for revision in state.copies)
    if copied >= rules.copies_needed or state.store not in rules.barriers:
        yield state._replace(adopted=state.store)
    if state.adopted:
        yield state._replace(confirmed=state.confirmed | {CURRENT[state.adopted]})
    for bookie, revision in enumerate(state.copies):
        if revision < state.store and not (rules.freezes and bookie in state.frozen):
            yield state._replace(copies=(*state.copies[:bookie], revision + 1, *state.copies[bookie + 1 :]))
        if (revision if rules.collector_waits else state.store) == 3:
            yield state._replace(deleted=state.deleted | {bookie})
    if state.rebuilt is None:
        for present in combinations(BOOKIES, 2):
            yield state._replace(frozen=frozenset(present), rebuilt=max(state.copies[one] for one in present))


def violation(state):
    if state.rebuilt is None:
        return None
    current = CURRENT[state.rebuilt]
    if (state.confirmed and current is None) or ("B" in state.confirmed and current == "A"):
        return "a confirmed change is in a ledger that the rebuilt metadata does not use"
    if current == "A" and state.deleted & state.frozen:
        return "the rebuilt metadata uses a ledger that a remaining bookie has deleted"
    return None


def explore(rules):
    seen, waiting = {State()}, [State()]
    while waiting:
        new = set(moves(waiting.pop(), rules)) - seen
        seen |= new
        waiting += new
    return seen


def test_the_newest_remaining_copy_finds_everything_that_was_confirmed():
    states = explore(Rules())
    assert {violation(state) for state in states} == {None}
    assert any(state.confirmed == {"A", "B"} and 0 in state.copies for state in states), "one bookie may be cut off"


def test_the_open_ledger_keeps_confirming_while_no_bookie_has_the_next_revision():
    waiting = State(store=2, adopted=1, copies=(1, 1, 0))
    assert waiting in explore(Rules())
    assert waiting._replace(confirmed=frozenset("A")) in set(moves(waiting, Rules()))


@pytest.mark.parametrize(
    ("rules", "words"),
    [
        (Rules(barriers=frozenset()), "does not use"),
        (Rules(barriers=frozenset({1, 2})), "does not use"),
        (Rules(copies_needed=1), "does not use"),
        (Rules(collector_waits=False), "has deleted"),
        (Rules(freezes=False), "does not use"),
    ],
    ids=["no barrier", "barrier only for new ledgers", "one copy", "collector ignores the copy", "no freeze"],
)
def test_each_rule_is_needed(rules, words):
    assert any(words in (violation(state) or "") for state in explore(rules))
