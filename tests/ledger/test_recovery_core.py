"""Recovery, event by event: its requests, which answers count, and when it is undecided."""

import random
from collections.abc import Callable, Iterator
from dataclasses import replace

import pytest

from magnetar.ledger.effects import (
    AskEntries,
    AskLac,
    Recovered,
    RecoveryEffect,
    Report,
    ReportKind,
    Send,
    Undecided,
    Wake,
)
from magnetar.ledger.fragments import Unreplicated, closed, with_ensemble
from magnetar.ledger.recovery import RecoveryCore, RecoveryLimits
from magnetar.ledger.transport.bookie_rpc import (
    AddGroup,
    AddResult,
    AddStatus,
    EntryOutcome,
    EntryReply,
    LacQuery,
    LacResult,
    ReadGroup,
    ReadResult,
)
from magnetar.metadata.model.records import VACANT, Fragment, LedgerRecord, LedgerState
from magnetar.wire import envelope
from testing.ledger_world import TOKEN, ledger_record, registration

RECORD = ledger_record(("a", "b", "c")).with_state(LedgerState.IN_RECOVERY, epoch=5)
LEDGER = RECORD.ledger_id
BESIDE_VACANT = replace(RECORD, fragments=(Fragment(0, ("a", "b", VACANT)),))
NOTHING = LacResult(EntryOutcome.PROVABLY_NOT)
UNKNOWN_LAC = LacResult(EntryOutcome.UNKNOWN, message="incomplete")
DENIED = EntryReply(EntryOutcome.PROVABLY_NOT)
UNKNOWN = EntryReply(EntryOutcome.UNKNOWN)
OK = AddResult(AddStatus.OK)
LIMITS = RecoveryLimits(attempts_max=2, retry_first_s=0.1, give_up_s=10.0, read_entries_max=4)


def entry(entry_id: int, lac: int = -1) -> bytes:
    return envelope.encode(LEDGER, entry_id, lac, 10 * (entry_id + 1), b"0123456789")


def have(entry_id: int) -> EntryReply:
    return EntryReply(EntryOutcome.HAVE, entry(entry_id))


def lac(value: int, last: int) -> LacResult:
    return LacResult(EntryOutcome.HAVE, value, last, fenced=True, epoch=5)


class Recovery:
    """A core under test. Its requests are answered by the name of the bookie that was asked last."""

    def __init__(self, record: LedgerRecord, names: str, limits: RecoveryLimits) -> None:
        registered = [registration(name) for name in names.split()]
        self.core = RecoveryCore(record, registered, random.Random(1), limits)
        self.now = 0.0
        self.asked: dict[tuple[type, str], int] = {}

    def event(self, effects: list[RecoveryEffect]) -> list[RecoveryEffect]:
        self.core.check()
        for effect in effects:
            if isinstance(effect, AskLac | AskEntries | Send):
                self.asked[type(effect), effect.bookie] = effect.sequence
        return [effect for effect in effects if not isinstance(effect, Wake)]

    def begin(self) -> list[RecoveryEffect]:
        return self.event(self.core.begin(self.now))

    def lac(self, bookie: str, result: LacResult) -> list[RecoveryEffect]:
        return self.event(self.core.on_lac_response(self.asked.pop((AskLac, bookie)), result, self.now))

    def read(self, bookie: str, *responses: EntryReply, message: str = "") -> list[RecoveryEffect]:
        sequence = self.asked.pop((AskEntries, bookie))
        return self.event(self.core.on_read_response(sequence, ReadResult(responses, message), self.now))

    def stored(self, bookie: str, result: AddResult = OK) -> list[RecoveryEffect]:
        return self.event(self.core.on_add_response(self.asked.pop((Send, bookie)), result, self.now))

    def tick(self, at: float) -> list[RecoveryEffect]:
        self.now = at
        return self.event(self.core.tick(at))


MakeRecovery = Callable[..., Recovery]


@pytest.fixture
def make() -> Iterator[MakeRecovery]:
    made: list[Recovery] = []

    def make(record: LedgerRecord = RECORD, names: str = "a b c", **limits: object) -> Recovery:
        made.append(Recovery(record, names, replace(LIMITS, **limits)))  # type: ignore[arg-type]
        return made[-1]

    yield make
    for recovery in made:
        recovery.core.check()
        assert recovery.core.describe()


def ask_lac(sequence: int, bookie: str) -> AskLac:
    return AskLac(sequence, bookie, LacQuery(LEDGER, 5, TOKEN, fence=True))


def ask(sequence: int, bookie: str, first: int, last: int, *, fence: bool = True) -> AskEntries:
    max_bytes = min(1 << 20, (last - first + 1) * (32 << 10))
    return AskEntries(sequence, bookie, ReadGroup(LEDGER, 5, TOKEN, first, last, fence=fence, max_bytes=max_bytes))


def send(sequence: int, bookie: str, *ids: int) -> Send:
    return Send(sequence, bookie, AddGroup(LEDGER, 5, TOKEN, tuple(map(entry, ids)), recovery=True, reserve=True))


def test_all_are_asked_and_fenced_and_the_first_coverage_is_enough(make: MakeRecovery) -> None:
    recovery = make()
    assert recovery.begin() == [ask_lac(1, "a"), ask_lac(2, "b"), ask_lac(3, "c")]
    assert recovery.lac("a", lac(2, 4)) == []
    # From the entry after the highest LAC to one beyond the last entry of any bookie.
    assert recovery.lac("b", lac(1, 3)) == [ask(4, "a", 3, 5), ask(5, "b", 3, 5), ask(6, "c", 3, 5)]
    assert recovery.lac("c", lac(9, 9)) == [], "it is too late"


def test_an_entry_of_one_bookie_is_written_back_to_all_and_two_denials_are_the_end(make: MakeRecovery) -> None:
    recovery = make()
    recovery.begin()
    recovery.lac("a", lac(0, 2))
    recovery.lac("b", lac(0, 2))
    recovery.lac("c", lac(0, 0))
    assert recovery.read("a", have(1), have(2), DENIED) == [send(1, "a", 1, 2), send(2, "b", 1, 2), send(3, "c", 1, 2)]
    assert recovery.read("c", DENIED, DENIED, DENIED) == []
    assert recovery.stored("a") == []
    assert recovery.stored("c") == [Recovered(closed(RECORD, 2, 30), entry(2))]


def test_an_empty_ledger_ends_before_its_first_entry(make: MakeRecovery) -> None:
    recovery = make()
    recovery.begin()
    recovery.lac("b", NOTHING)
    assert recovery.lac("c", NOTHING) == [ask(4, "a", 0, 0), ask(5, "b", 0, 0), ask(6, "c", 0, 0)]
    recovery.read("b", DENIED)
    assert recovery.read("c", DENIED) == [Recovered(closed(RECORD, -1, 0), None)]


def test_the_length_of_a_ledger_that_ends_at_its_lac_is_read_from_its_last_entry(make: MakeRecovery) -> None:
    record = with_ensemble(RECORD, 3, ("a", "d", "e"))
    recovery = make(record, "a b c d e")
    recovery.begin()
    recovery.lac("d", NOTHING)
    recovery.lac("e", NOTHING)
    recovery.read("d", DENIED)
    # Entry 2 is in the fragment before; reading it needs no fence.
    assert recovery.read("e", DENIED) == [
        ask(7, "c", 2, 2, fence=False), ask(8, "a", 2, 2, fence=False), ask(9, "b", 2, 2, fence=False),
    ]  # fmt: skip
    assert recovery.read("c", UNKNOWN) == []
    assert recovery.read("b", have(2)) == [Recovered(closed(record, 2, 30), entry(2))]


def test_a_confirmed_last_entry_that_no_bookie_returns_is_undecided_not_missing(make: MakeRecovery) -> None:
    record = with_ensemble(RECORD, 3, ("a", "d", "e"))
    recovery = make(record, "a b c d e")
    recovery.begin()
    recovery.lac("d", NOTHING)
    recovery.lac("e", NOTHING)
    recovery.read("d", DENIED)
    recovery.read("e", DENIED)
    recovery.read("a", DENIED)
    recovery.read("b", DENIED)
    (undecided,) = recovery.read("c", DENIED)
    assert isinstance(undecided, Undecided)
    assert undecided.reason == "entry 2 was confirmed, but no bookie returns it"


def test_unknown_answers_are_retried_and_never_count(make: MakeRecovery) -> None:
    recovery = make()
    recovery.begin()
    recovery.lac("a", lac(0, 0))
    assert recovery.lac("b", UNKNOWN_LAC) == []
    recovery.lac("c", lac(0, 0))
    assert recovery.read("a", DENIED) == []
    assert recovery.read("b", UNKNOWN, message="incomplete") == []
    assert recovery.tick(0.05) == []
    assert recovery.tick(0.1) == [ask(7, "b", 1, 1)]
    assert recovery.read("c", UNKNOWN) == []
    assert recovery.tick(0.3) == [ask(8, "c", 1, 1)]
    assert recovery.read("b", UNKNOWN, message="incomplete") == []
    responses = {"a": "entry 1: PROVABLY_NOT", "b": "entry 1: UNKNOWN incomplete", "c": "entry 1: UNKNOWN disk"}
    assert recovery.read("c", UNKNOWN, message="disk") == [
        Undecided("too few bookies can tell whether entry 1 exists", responses)
    ]


def test_too_few_lacs_are_undecided(make: MakeRecovery) -> None:
    recovery = make()
    recovery.begin()
    recovery.lac("a", UNKNOWN_LAC)
    recovery.lac("b", UNKNOWN_LAC)
    recovery.lac("c", lac(0, 0))
    assert recovery.tick(0.1) == [ask_lac(4, "a"), ask_lac(5, "b")]
    assert recovery.lac("a", UNKNOWN_LAC) == []
    responses = {"a": "lac: UNKNOWN incomplete", "b": "lac: UNKNOWN incomplete", "c": "lac: HAVE"}
    assert recovery.lac("b", UNKNOWN_LAC) == [
        Undecided("too few bookies reported their last add confirmed (LAC)", responses)
    ]


def test_a_recovery_stops_waiting_for_a_hung_majority(make: MakeRecovery) -> None:
    recovery = make()
    recovery.begin()
    recovery.lac("a", lac(0, 0))
    assert recovery.tick(9.9) == []
    (undecided,) = recovery.tick(10.0)
    assert isinstance(undecided, Undecided)
    assert undecided.reason == "no progress in 10 s while asking bookies for their last add confirmed (LAC)"
    assert undecided.responses["b"] == "no response yet"


def test_with_a_vacant_replica_slot_one_denial_is_enough_because_acknowledgements_need_both_others(
    make: MakeRecovery,
) -> None:
    recovery = make(BESIDE_VACANT, "a b")
    assert recovery.begin() == [ask_lac(1, "a"), ask_lac(2, "b")]
    assert recovery.lac("b", UNKNOWN_LAC) == []
    assert recovery.lac("a", lac(0, 1)) == [ask(3, "a", 1, 2), ask(4, "b", 1, 2)]
    assert recovery.read("b", UNKNOWN) == []
    assert recovery.read("a", have(1), DENIED) == [send(1, "a", 1), send(2, "b", 1)]
    assert recovery.stored("b") == []
    assert recovery.stored("a") == [Recovered(closed(BESIDE_VACANT, 1, 20), entry(1))]


def test_an_entry_of_one_bookie_is_recovered_with_a_vacant_replica_slot_and_an_unknown_answer(
    make: MakeRecovery,
) -> None:
    recovery = make(BESIDE_VACANT, "a b")
    recovery.begin()
    recovery.lac("a", lac(-1, 0))
    recovery.lac("b", UNKNOWN_LAC)
    recovery.read("b", UNKNOWN)
    assert recovery.read("a", have(0), DENIED) == [send(1, "a", 0), send(2, "b", 0)]
    recovery.stored("a")
    assert recovery.stored("b") == [Recovered(closed(BESIDE_VACANT, 0, 10), entry(0))]


def test_a_vacant_replica_slot_counts_as_unknown_in_a_recovery(make: MakeRecovery) -> None:
    recovery = make(BESIDE_VACANT, "a b")
    recovery.begin()
    recovery.lac("a", NOTHING)
    recovery.read("a", UNKNOWN)
    recovery.read("b", UNKNOWN)
    recovery.tick(0.1)
    recovery.read("a", UNKNOWN)
    (undecided,) = recovery.read("b", UNKNOWN)
    assert isinstance(undecided, Undecided)
    assert undecided.responses["replica 2"] == "no bookie in this replica slot"


def test_a_damaged_copy_is_reported_and_counts_as_unknown(make: MakeRecovery) -> None:
    recovery = make()
    recovery.begin()
    recovery.lac("a", lac(0, 1))
    recovery.lac("b", lac(0, 1))
    broken = EntryReply(EntryOutcome.HAVE, entry(1)[:-1] + b"x")
    (report,) = recovery.read("a", broken, DENIED)
    assert isinstance(report, Report)
    assert report.kind is ReportKind.DAMAGED_ENTRY
    misdirected = recovery.read("b", have(3), DENIED)
    assert [type(effect) for effect in misdirected] == [Report]
    assert recovery.read("c", DENIED, DENIED) == [], "one denial and two unknown answers"


def test_a_higher_epoch_ends_the_recovery(make: MakeRecovery) -> None:
    recovery = make()
    recovery.begin()
    (undecided,) = recovery.lac("a", LacResult(EntryOutcome.UNKNOWN, epoch=6))
    assert isinstance(undecided, Undecided)
    assert undecided.superseded
    recovery = make()
    recovery.begin()
    recovery.lac("a", lac(0, 1))
    recovery.lac("b", lac(0, 1))
    recovery.read("a", have(1), DENIED)
    (undecided,) = recovery.stored("b", AddResult(AddStatus.STALE_EPOCH, "seen=`6`"))
    assert isinstance(undecided, Undecided)
    assert undecided.superseded


def test_a_member_that_fails_the_write_back_is_replaced_in_the_closing_record_only(make: MakeRecovery) -> None:
    recovery = make(names="a b c d")
    recovery.begin()
    recovery.lac("a", lac(0, 2))
    recovery.lac("b", lac(0, 2))
    recovery.lac("c", lac(0, 0))
    recovery.read("a", have(1), have(2), DENIED)
    effects = recovery.stored("b", AddResult(AddStatus.IO_ERROR))
    assert send(4, "d", 1, 2) in effects
    assert recovery.stored("a") == []
    # The bookies of the committed record decide about the end: d, which has nothing, is not asked.
    assert (AskEntries, "d") not in recovery.asked
    recovery.read("c", DENIED, DENIED, DENIED)
    (recovered,) = recovery.stored("d")
    assert isinstance(recovered, Recovered)
    assert recovered.record.fragments == (Fragment(0, ("a", "b", "c")), Fragment(1, ("a", "d", "c")))


def test_a_recovery_whose_write_back_stalls_is_undecided_with_the_reason(make: MakeRecovery) -> None:
    recovery = make()
    recovery.begin()
    recovery.lac("a", lac(0, 1))
    recovery.lac("b", lac(0, 1))
    recovery.lac("c", lac(0, 0))
    recovery.read("a", have(1), DENIED)
    recovery.read("b", DENIED, DENIED)
    recovery.stored("b", AddResult(AddStatus.READ_ONLY, "the disk is full"))
    recovery.stored("c", AddResult(AddStatus.READ_ONLY, "the disk is full"))
    undecided = next(effect for effect in recovery.tick(20.0) if isinstance(effect, Undecided))
    assert "READ_ONLY the disk is full" in undecided.reason


def test_entries_beyond_the_end_are_not_recovered(make: MakeRecovery) -> None:
    recovery = make()
    recovery.begin()
    recovery.lac("a", lac(0, 3))
    recovery.lac("b", lac(0, 0))
    recovery.read("a", DENIED, have(2), have(3), DENIED)
    effects = recovery.read("b", DENIED, DENIED, DENIED, DENIED)
    assert effects == [ask(7, "a", 0, 0, fence=False), ask(8, "b", 0, 0, fence=False), ask(9, "c", 0, 0, fence=False)]
    assert recovery.read("a", have(0)) == [Recovered(closed(RECORD, 0, 10), entry(0))]


def test_striped_members_do_not_count_for_entries_that_they_do_not_store(make: MakeRecovery) -> None:
    record = ledger_record(("a", "b", "c"), "3/2/2").with_state(LedgerState.IN_RECOVERY, epoch=5)
    recovery = make(record)
    recovery.begin()
    recovery.lac("a", NOTHING)
    assert recovery.lac("b", NOTHING) != [], "each write set has one of them, and one is enough with 3/2/2"
    # Entry 0 is stored on a and b. The denial of c does not count.
    assert recovery.read("c", DENIED) == []
    assert recovery.read("b", DENIED) == [Recovered(closed(record, -1, 0), None)]


def test_long_tails_are_read_and_written_back_in_windows(make: MakeRecovery) -> None:
    record = replace(ledger_record(("a",), "1/1/1"), state=LedgerState.IN_RECOVERY, epoch=5)
    recovery = make(record, "a", write_back_bytes_max=200)
    recovery.begin()
    assert recovery.lac("a", lac(-1, 9)) == [ask(2, "a", 0, 3)]
    assert recovery.read("a", *map(have, range(4))) == [send(1, "a", 0, 1, 2, 3)], "200 bytes are in flight"
    assert recovery.stored("a") == [ask(3, "a", 4, 7)]
    recovery.read("a", *map(have, range(4, 8)))
    assert recovery.stored("a") == [ask(4, "a", 8, 11)]
    recovery.read("a", have(8), have(9), DENIED, DENIED)
    assert recovery.stored("a") == [Recovered(closed(record, 9, 100), entry(9))]


def test_a_bookie_reports_its_last_entry_before_anything_is_written_back_to_it(make: MakeRecovery) -> None:
    recovery = make()
    recovery.begin()
    recovery.lac("a", lac(4, 5))
    recovery.lac("b", lac(4, 5))
    assert recovery.read("a", have(5), DENIED) == [send(1, "a", 5), send(2, "b", 5)]
    # Else it would report entry 5, as if it had never been away.
    assert recovery.lac("c", lac(0, 1)) == [send(3, "c", 5)]
    recovery.read("b", have(5), DENIED)
    recovery.read("c", DENIED, DENIED)
    recovery.stored("a")
    recovery.stored("b")
    assert Unreplicated(2, "c", 0, 5) in recovery.core.unreplicated()


def test_a_bookie_that_reports_nothing_in_time_gets_what_is_written_back_at_the_end(make: MakeRecovery) -> None:
    recovery = make()
    recovery.begin()
    recovery.lac("a", lac(4, 5))
    recovery.lac("b", lac(4, 5))
    recovery.read("a", have(5), DENIED)
    recovery.read("b", have(5), DENIED)
    recovery.stored("a")
    assert recovery.stored("b") == [send(3, "c", 5), Recovered(closed(RECORD, 5, 60), entry(5))]


@pytest.mark.parametrize(
    ("returned", "lacking"),
    [
        ((have(5), have(6)), []),
        ((have(5), DENIED), [Unreplicated(2, "c", 6, 6)]),
        ((UNKNOWN, have(6)), [Unreplicated(2, "c", 5, 6)]),
        ((have(5), EntryReply(EntryOutcome.HAVE, entry(6)[:-1])), [Unreplicated(2, "c", 6, 6)]),
    ],
)
def test_the_slowest_bookie_is_repaired_only_from_the_first_entry_that_it_did_not_return(make, returned, lacking):
    recovery = make()
    recovery.begin()
    for bookie in "abc":
        recovery.lac(bookie, lac(4, 6))
    for bookie in "ab":
        recovery.read(bookie, have(5), have(6), DENIED)
    recovery.read("c", *returned)
    recovery.stored("a")
    assert recovery.stored("b") == [Recovered(closed(RECORD, 6, 70), entry(6))]
    assert recovery.core.unreplicated() == lacking
