"""The writer, event by event: each test compares all effects; the fixture checks the invariants after each event."""

import random
from collections.abc import Callable, Iterator
from dataclasses import replace

import pytest

from magnetar.ledger.effects import (
    Broadcast,
    Commit,
    Confirmed,
    Lost,
    Report,
    ReportKind,
    RollNeeded,
    Send,
    Wake,
    WriterEffect,
)
from magnetar.ledger.errors import LedgerBusy, LostReason, WriterClosed
from magnetar.ledger.fragments import Unreplicated, with_ensemble
from magnetar.ledger.transport.bookie_rpc import AddGroup, AddResult, AddStatus
from magnetar.ledger.writer import ENTRY_BYTES_MAX, CommitOutcome, WriterCore, WriterLimits
from magnetar.metadata.model.records import VACANT, BookieRegistration, BookieState, Fragment, LedgerRecord, LedgerState
from magnetar.wire import envelope
from testing.ledger_world import TOKEN, as_sends, ledger_record, registration

OK = AddResult(AddStatus.OK)
RECORD = ledger_record(("a", "b", "c"))


class Writer:
    """A core under test. Each event returns its effects without Wake, which `wakes` collects."""

    def __init__(self, record: LedgerRecord, names: str, limits: WriterLimits) -> None:
        self.registered = {name: registration(name) for name in names.split()}
        self.core = WriterCore(record, list(self.registered.values()), random.Random(1), limits)
        self.now = 0.0
        self.wakes: list[float] = []
        self.last: dict[str, list[int]] = {}

    def event(self, effects: list[WriterEffect]) -> list[WriterEffect]:
        self.core.check()
        effects = as_sends(effects)
        for effect in effects:
            if isinstance(effect, Wake):
                self.wakes.append(effect.at)
            elif isinstance(effect, Send):
                self.last.setdefault(effect.bookie, []).append(effect.sequence)
        return [effect for effect in effects if not isinstance(effect, Wake)]

    def add(self, *payloads: bytes) -> list[WriterEffect]:
        for payload in payloads:
            self.core.add(payload)
        return self.event(self.core.flush(self.now))

    def response(self, bookie: str, status: AddStatus = AddStatus.OK, message: str = "") -> list[WriterEffect]:
        """Answers the oldest group that the bookie was sent and has not answered."""
        sequence = self.last[bookie].pop(0)
        return self.event(self.core.on_response(sequence, AddResult(status, message), self.now))

    def committed(self, outcome: CommitOutcome = CommitOutcome.COMMITTED) -> list[WriterEffect]:
        return self.event(self.core.committed(outcome, self.now))

    def register(self, *changes: BookieRegistration, gone: str = "") -> list[WriterEffect]:
        self.registered.update({change.bookie_id: change for change in changes})
        for name in gone.split():
            del self.registered[name]
        return self.event(self.core.bookies_changed(list(self.registered.values()), self.now))

    def tick(self, at: float) -> list[WriterEffect]:
        self.now = at
        return self.event(self.core.tick(at))

    def start(self) -> list[WriterEffect]:
        return self.tick(self.now)


MakeWriter = Callable[..., Writer]


@pytest.fixture
def make() -> Iterator[MakeWriter]:
    made: list[Writer] = []

    def make(record: LedgerRecord = RECORD, names: str = "a b c", **limits: object) -> Writer:
        made.append(Writer(record, names, replace(WriterLimits(), **limits)))  # type: ignore[arg-type]
        return made[-1]

    yield make
    for writer in made:
        writer.core.check()
        assert writer.core.describe()


def group(*entries: tuple[int, int, int, bytes], epoch: int = 1) -> AddGroup:
    """Of (entry id, lac, length, payload)."""
    data = tuple(envelope.encode(RECORD.ledger_id, i, lac, length, payload) for i, lac, length, payload in entries)
    return AddGroup(RECORD.ledger_id, epoch, TOKEN, data)


def failed(bookie: str, replica: int, reason: str) -> Report:
    return Report(ReportKind.MEMBER_FAILED, bookie, f"ledger=`7` replica=`{replica}` reason=`{reason}`")


def changed(first_entry: int, new: str) -> Report:
    return Report(ReportKind.ENSEMBLE_CHANGED, "", f"ledger=`7` first_entry=`{first_entry}` new=`{new}`")


def test_entries_added_since_the_last_flush_are_sent_together_to_all_members(make: MakeWriter) -> None:
    writer = make()
    sent = group((0, -1, 2, b"xx"), (1, -1, 5, b"yyy"))
    assert writer.add(b"xx", b"yyy") == [Send(1, "a", sent), Send(2, "b", sent), Send(3, "c", sent)]
    assert (writer.core.length, writer.core.next_entry, writer.core.in_flight_entries) == (5, 2, 2)
    assert writer.event(writer.core.flush(0.0)) == []


def test_the_members_share_one_group(make: MakeWriter) -> None:
    effects = make().add(b"x")
    assert len({id(effect.group) for effect in effects if isinstance(effect, Send)}) == 1


def test_groups_are_cut_at_their_limit_and_hold_at_least_one_entry(make: MakeWriter) -> None:
    writer = make(ledger_record(("a",), "1/1/1"), "a", group_bytes_max=100)
    effects = writer.add(b"x" * 30, b"x" * 30, b"x" * 10, b"x" * 200, b"x")
    sizes = [len(effect.group.entries) for effect in effects if isinstance(effect, Send)]
    assert sizes == [1, 1, 1, 1, 1]
    effects = writer.add(b"x", b"x", b"x")
    assert [len(effect.group.entries) for effect in effects if isinstance(effect, Send)] == [2, 1]


def test_entries_are_confirmed_in_order_at_the_ack_quorum_once_per_advance(make: MakeWriter) -> None:
    writer = make()
    writer.add(b"0")
    writer.add(b"1")
    writer.add(b"2")
    assert writer.response("a") == []
    assert writer.response("a") == []
    assert writer.response("a") == []
    assert writer.response("b") == [Confirmed(0)]
    writer.last["b"].reverse()
    assert writer.response("b") == [], "2 has its quorum, 1 has not"
    assert writer.response("b") == [Confirmed(2)]
    assert writer.core.in_flight_bytes == 0


def test_an_envelope_carries_the_lac_and_the_length_of_the_moment_it_was_built(make: MakeWriter) -> None:
    writer = make()
    writer.add(b"first")
    writer.response("a")
    writer.response("b")
    assert writer.add(b"xy")[0] == Send(4, "a", group((1, 0, 7, b"xy")))


@pytest.mark.parametrize(
    ("status", "reason"),
    [(AddStatus.FENCED, LostReason.FENCED), (AddStatus.STALE_EPOCH, LostReason.STALE_EPOCH)],
)
def test_a_fence_ends_the_writer_at_once(make: MakeWriter, status: AddStatus, reason: LostReason) -> None:
    writer = make()
    writer.add(b"x")
    assert writer.response("b", status, "because") == [Lost(reason, "b: because")]
    assert writer.response("a") == []
    assert writer.response("c") == []
    assert writer.core.lac == -1
    with pytest.raises(WriterClosed):
        writer.core.add(b"y")


@pytest.mark.parametrize("status", [AddStatus.READ_ONLY, AddStatus.IO_ERROR, AddStatus.MALFORMED, AddStatus.REFUSED])
def test_a_refusal_fails_the_member_and_a_spare_replaces_it(make: MakeWriter, status: AddStatus) -> None:
    writer = make(names="a b c d")
    writer.add(b"x")
    old, new = RECORD, with_ensemble(RECORD, 0, ("a", "d", "c"))
    assert writer.response("b", status, "no") == [failed("b", 1, f"{status.name} no"), Commit(old, new)]
    # The first entry of the fragment is not confirmed: the fragment is replaced instead of followed by another one.
    assert new.fragments == (Fragment(0, ("a", "d", "c")),)
    assert writer.committed() == [Send(4, "d", group((0, -1, 1, b"x"))), changed(0, "1:d")]
    assert writer.core.record == new


@pytest.mark.parametrize(
    ("status", "kind"),
    [(AddStatus.CONFLICT, ReportKind.CONFLICT), (AddStatus.WRONG_TOKEN, ReportKind.WRONG_TOKEN)],
)
def test_violations_are_reported_with_the_answer_of_the_bookie(
    make: MakeWriter, status: AddStatus, kind: ReportKind
) -> None:
    writer = make()
    writer.add(b"x")
    reason = "stored_crc32c=`1` sent_crc32c=`2`"
    assert writer.response("b", status, reason) == [
        Report(kind, "b", f"ledger=`7` reason=`{reason}`"),
        failed("b", 1, f"{status.name} {reason}"),
    ]
    assert writer.tick(100.0) == [failed("a", 0, "no response in 5 s"), failed("c", 2, "no response in 5 s")]
    assert "b REJECTED" in (writer.core.stalled or ""), "it is not asked again"


def test_a_silent_member_is_sent_the_same_bytes_again_and_then_later_entries(make: MakeWriter) -> None:
    writer = make()
    writer.add(b"0")
    assert writer.response("c", AddStatus.NO_ANSWER) == []
    assert [effect.bookie for effect in writer.add(b"1") if isinstance(effect, Send)] == ["a", "b"]
    assert writer.tick(0.02) == [Send(3, "c", group((0, -1, 1, b"0"))), Send(6, "c", group((1, -1, 2, b"1")))]
    assert writer.response("c", AddStatus.BUSY, "full") == []
    assert writer.tick(0.03) == []
    assert writer.tick(0.06) == [Send(3, "c", group((0, -1, 1, b"0")))]


def test_a_member_that_stays_silent_has_failed_after_the_add_timeout(make: MakeWriter) -> None:
    writer = make(names="a b c d")
    writer.add(b"0")
    writer.response("a")
    writer.response("b")
    assert writer.wakes == [5.0]
    assert writer.tick(4.9) == []
    assert writer.tick(5.0) == [failed("c", 2, "no response in 5 s"), Commit(RECORD, writer_change(1, "a", "b", "d"))]


def writer_change(first_entry: int, *ensemble: str) -> LedgerRecord:
    return with_ensemble(RECORD, first_entry, ensemble)


def test_a_silent_bookie_without_a_session_fails_at_once(make: MakeWriter) -> None:
    writer = make()
    writer.add(b"0")
    writer.register(gone="c")
    reason = "NO_ANSWER gone, and it is not registered"
    assert writer.response("c", AddStatus.NO_ANSWER, "gone") == [failed("c", 2, reason)]


def test_a_member_that_lags_too_far_behind_the_others_has_failed(make: MakeWriter) -> None:
    writer = make(lag_entries_max=2)
    for n in range(3):
        writer.add(b"x")
        writer.response("a")
        assert writer.response("b")[:1] == [Confirmed(n)]
    assert writer.core.describe().count("FAILED") == 1
    assert writer.core.unreplicated() == [Unreplicated(2, "c", 0, 2)]


def test_the_last_member_to_store_a_large_entry_gets_more_time_and_does_not_lag(make: MakeWriter) -> None:
    writer = make(lag_bytes_max=1 << 20)
    writer.add(bytes(8 << 20))
    writer.response("a")
    writer.response("b")
    writer.core.tick(writer.now + 6)
    assert "FAILED" not in writer.core.describe()
    writer.core.tick(writer.now + 8)
    assert "FAILED" in writer.core.describe()


def test_entries_in_flight_to_all_members_do_not_count_as_lag(make: MakeWriter) -> None:
    writer = make(lag_entries_max=2)
    for _ in range(6):
        writer.add(b"x")
    assert writer.response("a") == []
    assert writer.response("b") == [Confirmed(0)]
    assert "FAILED" not in writer.core.describe()


def test_no_spare_is_not_a_failure(make: MakeWriter) -> None:
    writer = make()
    writer.add(b"0")
    writer.response("a")
    assert writer.response("c", AddStatus.IO_ERROR) == [failed("c", 2, "IO_ERROR")]
    assert writer.core.stalled is None
    assert writer.response("b") == [Confirmed(0)]
    assert [effect.bookie for effect in writer.add(b"1") if isinstance(effect, Send)] == ["a", "b"]
    writer.response("a")
    writer.response("b")
    assert writer.register(registration("d")) == [Commit(RECORD, writer_change(2, "a", "b", "d"))]
    assert writer.committed() == [changed(2, "2:d")]
    assert writer.core.unreplicated() == [Unreplicated(2, "c", 0, 1)]


def test_a_failed_member_is_probed_with_one_group_and_gets_the_rest_when_it_stores_that(make: MakeWriter) -> None:
    writer = make(ledger_record(("a", "b", "c"), "3/3/3"), group_bytes_max=100)
    writer.add(b"0" * 50)
    writer.response("c", AddStatus.IO_ERROR)
    writer.add(b"1" * 50, b"2" * 50)
    writer.last["c"] = []
    probe = writer.tick(0.1)
    assert [(type(effect), len(writer.last["c"])) for effect in probe] == [(Send, 1)]
    assert writer.response("c", AddStatus.IO_ERROR) == [], "it is reported once"
    assert writer.tick(0.2) == [], "the pause grows"
    assert len(writer.tick(0.31)) == 1
    sent = writer.response("c")
    assert sent[0] == Report(ReportKind.MEMBER_BACK, "c", "IO_ERROR")
    assert [effect.bookie for effect in sent[1:] if isinstance(effect, Send)] == ["c", "c"]


def test_a_failed_member_is_tried_at_once_when_it_registers_again(make: MakeWriter) -> None:
    writer = make()
    writer.add(b"0")
    writer.register(gone="b c")
    writer.response("b", AddStatus.NO_ANSWER)
    writer.response("c", AddStatus.NO_ANSWER)
    stalled = writer.core.stalled or ""
    assert "b FAILED" in stalled
    assert "c FAILED" in stalled
    assert writer.register(registration("b")) == [Send(4, "b", group((0, -1, 1, b"0")))]
    writer.response("a")
    assert writer.response("b") == [
        Report(ReportKind.MEMBER_BACK, "b", "NO_ANSWER, and it is not registered"),
        Confirmed(0),
    ]


def test_while_the_outcome_of_a_change_is_unknown_only_members_of_both_ensembles_count(make: MakeWriter) -> None:
    writer = make(names="a b c d")
    writer.add(b"0")
    writer.response("c")
    assert writer.register(gone="c") == [Commit(RECORD, writer_change(0, "a", "b", "d"))]
    assert writer.response("a") == [], "the acknowledgement of c does not count"
    assert writer.response("b") == [Confirmed(0)], "entries are still confirmed"
    # Entries confirmed meanwhile are kept for the new member, and sent when the change is committed.
    assert writer.committed() == [Send(4, "d", group((0, -1, 1, b"0"))), changed(0, "2:d")]


def test_further_failures_wait_for_the_outcome_of_the_change_in_flight(make: MakeWriter) -> None:
    writer = make(names="a b c d e")
    writer.add(b"0")
    first = writer.response("c", AddStatus.IO_ERROR)
    assert isinstance(first[1], Commit)
    assert writer.response("b", AddStatus.IO_ERROR) == [failed("b", 1, "IO_ERROR")]
    after = writer.committed()
    assert isinstance(after[-1], Commit)
    assert after[-1].old == first[1].new
    assert len(after[-1].new.fragments) == 1


def test_a_lost_change_is_a_lost_ledger(make: MakeWriter) -> None:
    writer = make(names="a b c d")
    writer.add(b"0")
    writer.response("c", AddStatus.IO_ERROR)
    assert writer.committed(CommitOutcome.LOST) == [
        Lost(LostReason.CLOSED_ELSEWHERE, "another broker changed the record before an ensemble change was committed")
    ]


def test_entries_kept_for_a_change_are_limited_and_repair_copies_the_rest(make: MakeWriter) -> None:
    writer = make(names="a b c d", retained_bytes_max=100)
    writer.register(gone="c")
    for _ in range(4):
        writer.add(b"x" * 8)
        writer.response("a")
        writer.response("b")
    assert [effect.group for effect in writer.committed() if isinstance(effect, Send)] == [
        group((2, 1, 24, b"x" * 8), (3, 2, 32, b"x" * 8))
    ]
    writer.response("d")
    assert writer.core.unreplicated() == [Unreplicated(2, "d", 0, 1)]


def test_an_answer_of_a_replaced_member_changes_nothing_for_its_successor(make: MakeWriter) -> None:
    writer = make(names="a b c d")
    writer.add(b"0")
    writer.register(gone="c")
    writer.committed()
    assert writer.response("c") == []
    assert writer.response("a") == []
    assert writer.response("d") == [Confirmed(0)]


def test_no_change_is_begun_while_changes_are_held(make: MakeWriter) -> None:
    writer = make(names="a b c d")
    assert writer.event(writer.core.hold_changes(True, 0.0)) == []
    assert writer.register(gone="c") == []
    assert writer.event(writer.core.hold_changes(False, 1.0)) == [Commit(RECORD, writer_change(0, "a", "b", "d"))]


def test_draining_members_leave_one_by_one_so_that_the_others_can_acknowledge(make: MakeWriter) -> None:
    writer = make(names="a b c d e")
    writer.register(registration("a", state=BookieState.DRAINING), registration("b", state=BookieState.DRAINING))
    assert writer.core.record.fragments[-1].bookies == ("a", "b", "c")
    assert writer.core.describe().count("LEAVING") == 1
    assert isinstance(writer.committed()[-1], Commit)


def test_a_vacant_replica_slot_is_filled_when_a_bookie_registers(make: MakeWriter) -> None:
    record = ledger_record(("a", "b", VACANT))
    writer = make(record, "a b")
    assert writer.start() == []
    writer.add(b"0")
    writer.response("a")
    assert writer.response("b") == [Confirmed(0)]
    change = Commit(record, with_ensemble(record, 1, ("a", "b", "c")))
    assert writer.register(registration("c")) == [change]
    writer.committed()
    assert writer.core.unreplicated() == [Unreplicated(2, VACANT, 0, 0)]


def test_a_ledger_with_too_many_fragments_requests_another_ledger_once(make: MakeWriter) -> None:
    writer = make(names="a b c d e", fragments_max=2)
    writer.add(b"0")
    writer.response("a")
    writer.response("b")
    writer.register(gone="c")
    writer.committed()
    writer.add(b"1")
    for bookie in ("a", "b"):
        writer.response(bookie)
    reason = "the ensemble must change, but the ledger already has 2 fragments"
    assert writer.register(gone="b") == [RollNeeded(reason)]
    assert writer.tick(1.0) == []
    assert writer.core.needs_roll == reason


def test_a_bookie_that_failed_is_no_spare_until_it_registers_again_or_time_has_passed(make: MakeWriter) -> None:
    writer = make(names="a b c d", avoid_s=30.0)
    writer.add(b"0")
    writer.response("c", AddStatus.IO_ERROR)
    writer.committed()
    assert writer.response("b", AddStatus.IO_ERROR) == [failed("b", 1, "IO_ERROR")], "c is not chosen"
    assert writer.core.record.fragments[-1].bookies == ("a", "b", "d")
    writer.register(gone="c")
    back = writer.register(registration("c"))
    assert [type(effect) for effect in back] == [Commit]


def test_a_striped_ledger_sends_each_member_the_entries_of_its_replica(make: MakeWriter) -> None:
    writer = make(ledger_record(("a", "b", "c"), "3/2/2"))
    effects = writer.add(b"0", b"1", b"2", b"3")
    ids = {
        effect.bookie: [envelope.peek(data).entry_id for data in effect.group.entries]
        for effect in effects
        if isinstance(effect, Send)
    }
    assert ids == {"a": [0, 2, 3], "b": [0, 1, 3], "c": [1, 2]}
    assert writer.response("a") == []
    assert writer.response("b") == [Confirmed(0)]
    assert writer.response("c") == [Confirmed(3)]
    assert writer.core.unreplicated() == []


def test_a_sealed_writer_confirms_its_entries_with_new_members_if_necessary(make: MakeWriter) -> None:
    writer = make(names="a b c d")
    writer.add(b"0")
    writer.core.seal()
    with pytest.raises(WriterClosed):
        writer.core.add(b"1")
    assert isinstance(writer.response("c", AddStatus.IO_ERROR)[1], Commit)
    with pytest.raises(LedgerBusy):
        writer.core.closed_record()
    writer.committed()
    writer.response("a")
    assert writer.response("b") == [Confirmed(0)]
    assert writer.register(gone="b") == [], "nothing is left to write"
    record = writer.core.closed_record()
    assert (record.state, record.last_entry, record.length) == (LedgerState.CLOSED, 0, 1)
    assert record.fragments == (Fragment(0, ("a", "b", "d")),)


def test_a_closed_record_has_no_fragments_beyond_its_end(make: MakeWriter) -> None:
    writer = make(names="a b c d")
    writer.add(b"0")
    writer.response("a")
    writer.response("b")
    writer.register(gone="c")
    writer.committed()
    assert writer.core.closed_record().fragments == (Fragment(0, ("a", "b", "c")),)


def test_an_empty_ledger_can_be_closed(make: MakeWriter) -> None:
    record = make().core.closed_record()
    assert (record.last_entry, record.length) == (-1, 0)


def test_an_abandoned_writer_does_nothing(make: MakeWriter) -> None:
    writer = make(names="a b c d")
    writer.add(b"0")
    writer.response("c", AddStatus.IO_ERROR)
    writer.core.abandon()
    assert writer.response("a") == []
    assert writer.committed() == []
    assert writer.tick(10.0) == []
    assert writer.register(gone="a") == []


def test_only_open_ledgers_are_written(make: MakeWriter) -> None:
    with pytest.raises(ValueError, match="not writable"):
        make(RECORD.with_state(LedgerState.IN_RECOVERY))


def test_an_entry_that_no_frame_could_carry_is_refused(make: MakeWriter) -> None:
    writer = make()
    with pytest.raises(ValueError, match="too large"):
        writer.core.add(bytes(ENTRY_BYTES_MAX))
    assert writer.core.next_entry == 0


def test_a_healthy_ensemble_gets_one_broadcast_until_too_many_entries_await_a_member(make: MakeWriter) -> None:
    writer = make(broadcast_entries_max=2)
    writer.start()
    core = writer.core

    def sent_as() -> list[type]:
        core.add(b"x")
        return [type(effect) for effect in core.flush(0.0) if not isinstance(effect, Wake)]

    assert [sent_as(), sent_as(), sent_as()] == [[Broadcast], [Broadcast], [Send] * 3]
    for sequence in range(1, 10):
        core.on_response(sequence, OK, 0.0)
    assert (core.lac, core.is_replicated, sent_as()) == (2, True, [Broadcast])


def test_a_repeated_acknowledgement_of_a_broadcast_counts_once(make: MakeWriter) -> None:
    writer = make()
    writer.start()
    writer.add(b"x")
    assert [writer.event(writer.core.on_response(1, OK, 0.0)) for _ in range(2)] == [[], []]
    assert [writer.response("b"), writer.core.is_replicated] == [[Confirmed(0)], False]
    assert writer.core.unreplicated() == [Unreplicated(2, "c", 0, 0)]
    assert [writer.response("c"), writer.core.is_replicated] == [[], True]
