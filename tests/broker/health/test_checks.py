"""The health of a cluster, judged by its records."""

import pytest

from magnetar.broker.health.checks import (
    HELD_BYTES_MIN,
    NAMED_PROBLEMS_MAX,
    REPAIR_IS_OFF,
    Finding,
    Findings,
    commands_in,
)
from magnetar.metadata.model.records import (
    BookieRegistration,
    BookieState,
    CopyReason,
    CopyTask,
    Fragment,
    LedgerPurpose,
    LedgerRecord,
    LedgerState,
)

RACKS = {"a": "r1", "b": "r1", "c": "r2", "d": "r3"}


def ledger(number: int, bookies: str, state: LedgerState = LedgerState.CLOSED) -> LedgerRecord:
    fragments = (Fragment(0, tuple(bookies)),)
    return LedgerRecord(number, 1, LedgerPurpose.DATA, state, 1, b"token", 3, 2, fragments, last_entry=9, length=100)


def findings(state_of_d: BookieState = BookieState.WRITABLE) -> Findings:
    """Of a cluster in which all ledgers but one miss the third rack."""
    found = Findings(
        {
            name: BookieRegistration(name, name, rack, state_of_d if name == "d" else BookieState.WRITABLE)
            for name, rack in RACKS.items()
        },
        sessions=(),
    )
    for record in (ledger(1, "abc"), ledger(2, "bac"), ledger(3, "bcd"), ledger(4, "abc", LedgerState.OPEN)):
        found.ledger(record)
    return found


def texts(found: list[Finding]) -> list[str]:
    return [one.text for one in found]


def test_ledgers_in_fewer_racks_than_possible_are_a_notice_and_no_problem() -> None:
    assert findings().problems(3) == []
    assert texts(findings().notices()) == [
        "2 closed ledgers in fewer racks than possible: "
        "`magnetar rebalance plan` shows the moves that restore the spread",
        "1 open ledger in fewer racks than possible: wait a minute for the brokers to continue in new ledgers",
    ]


def test_a_disk_that_will_be_full_within_a_day_is_a_problem_the_first_one_first() -> None:
    full_in_s = {"a": 0, "b": 5 * 3600, "c": 25 * 3600, "d": 40 * 60}
    found = Findings({name: BookieRegistration(name, name, disk_full_in_s=s) for name, s in full_in_s.items()}, ())
    assert [text.partition(" at this rate")[0] for text in texts(found.problems(3))] == [
        "the disk of bookie d will be full in about 40 min",
        "the disk of bookie b will be full in about 5 h",
    ]
    assert commands_in(found.problems(3)[0].text) == [["magnetar", "cluster", "traffic"]]


def test_a_rack_whose_only_bookie_is_drained_or_lost_is_not_missed() -> None:
    assert findings(BookieState.DRAINING).notices() == []
    lost = Findings({name: BookieRegistration(name, name, rack) for name, rack in RACKS.items() if name != "d"}, ())
    lost.ledger(ledger(1, "abc"))
    lost.ledger(ledger(2, "abd"))
    assert lost.notices() == []


def test_a_bookie_that_lost_entries_counts_for_no_older_ledger_until_it_knows_which() -> None:
    reborn = BookieRegistration("c", "c", "r2", ledger_floor=4)
    found = Findings({**{name: BookieRegistration(name, name, rack) for name, rack in RACKS.items()}, "c": reborn}, ())
    for record in (ledger(1, "abc"), ledger(2, "abc", LedgerState.OPEN), ledger(3, "abd"), ledger(4, "bcd")):
        found.ledger(record)
    found.copy(CopyTask(1, "c", "c", CopyReason.SCRUB, last_entry=9))
    assert found.under_replicated == {1, 2}
    may_lack = "bookie c lost its directory or its last writes, and may lack 2 ledgers: "
    assert texts(found.problems(3)) == [
        may_lack + "wait until it has checked and copied them, and stop no other bookie"
    ]
    found.repairs = False
    assert texts(found.problems(3)) == [
        may_lack + "switch repair on and wait until it has checked and copied them, and stop no other bookie",
        REPAIR_IS_OFF,
    ]


def test_subscriptions_that_hold_much_are_a_bounded_number_of_notices_the_largest_first() -> None:
    found = Findings({}, ())
    for number in range(NAMED_PROBLEMS_MAX + 3):
        found.held_bytes["t", f"s{number}"] = HELD_BYTES_MIN * (number + 1)
    found.held_bytes["t", "small"] = HELD_BYTES_MIN - 1
    notices = found.notices()
    assert len(notices) == NAMED_PROBLEMS_MAX + 1
    assert notices[0].text == (
        "subscription s22 of topic t has no consumer and holds 23.0 GiB: delete it with "
        "`magnetar subscriptions delete t s22`, or skip its messages with "
        "`magnetar subscriptions seek t s22 --to latest`"
    )
    assert (notices[0].about, notices[0].name, notices[0].topic) == ("subscription", "s22", "t")
    assert commands_in(notices[0].text) == [
        ["magnetar", "subscriptions", "delete", "t", "s22"],
        ["magnetar", "subscriptions", "seek", "t", "s22", "--to", "latest"],
    ]
    assert notices[-1].text == "and 3 more subscriptions like these"
    assert commands_in("it failed cause=`magnetar topics delete orders`") == []


@pytest.mark.parametrize("size_bytes", [1, HELD_BYTES_MIN])
def test_dead_letters_that_wait_are_one_notice_whatever_their_size(size_bytes: int) -> None:
    found = Findings({}, ())
    found.held_bytes["t.s.dead", "redrive"] = size_bytes
    found.held_bytes["empty.s.dead", "redrive"] = 0
    [notice] = found.notices()
    assert ["magnetar", "topics", "redrive", "t.s.dead"] in commands_in(notice.text)
