"""The decisions of a bookie as tables: the state of the ledger, the conditions, the item, the verdict."""

from dataclasses import replace
from typing import Any

import pytest

from magnetar.bookie.admission import (
    Add,
    AdmissionResult,
    Conditions,
    Done,
    Fence,
    Forget,
    Item,
    ReadConditions,
    Remove,
    admit,
    admit_lac_read,
    admit_read,
    needed_lookups,
    verified,
)
from magnetar.bookie.handlers import check_add
from magnetar.bookie.storage.entry_store import Damaged, LedgerMark, LedgerStatus
from magnetar.ledger.transport.bookie_rpc import AddResult, AddStatus, EntryOutcome
from magnetar.metadata.model.records import NO_ENTRY
from magnetar.wire.envelope import DamagedEnvelope, encode, verify

TOKEN = b"token-0000000007"
OPEN = LedgerMark(TOKEN, 3, stored=True)
FENCED = replace(OPEN, fenced=True)
DELETED = replace(OPEN, stored=False, deleted_us=5)
UNTOUCHED = LedgerStatus(None)

READ_ONLY = Conditions(read_only=True)
FULL = Conditions(read_only=True, full=True)
BELOW_FLOOR = Conditions(floor=8)
AT_FLOOR = Conditions(floor=7)
COLLECTING = Conditions(collecting={7})


def verdict_of(item: Item, state: LedgerStatus, conditions: Conditions, **stored: Any) -> tuple[Any, AdmissionResult]:
    admission = admit([item], {7: state}, stored.get("stored", {}), conditions)
    return admission.verdicts[0], admission


@pytest.mark.parametrize(
    ("mark", "conditions", "epoch", "ordinary", "recovery"),
    [
        (None, Conditions(), 3, "OK", "OK"),
        (OPEN, Conditions(), 3, "OK", "OK"),
        (OPEN, Conditions(), 4, "OK", "OK"),
        (OPEN, Conditions(), 2, "STALE_EPOCH", "STALE_EPOCH"),
        (FENCED, Conditions(), 3, "FENCED", "OK"),
        (FENCED, Conditions(), 2, "FENCED", "STALE_EPOCH"),
        (replace(OPEN, token=b"x"), Conditions(), 3, "WRONG_TOKEN", "WRONG_TOKEN"),
        (replace(FENCED, token=b"x"), Conditions(), 3, "WRONG_TOKEN", "WRONG_TOKEN"),
        (DELETED, Conditions(), 3, "REFUSED", "OK"),
        (replace(DELETED, fenced=True), Conditions(), 3, "FENCED", "OK"),
        (None, BELOW_FLOOR, 3, "REFUSED", "OK"),
        (OPEN, BELOW_FLOOR, 3, "REFUSED", "OK"),
        (None, AT_FLOOR, 3, "OK", "OK"),
        (OPEN, READ_ONLY, 3, "READ_ONLY", "OK"),
        (FENCED, READ_ONLY, 3, "FENCED", "OK"),
        (OPEN, FULL, 3, "READ_ONLY", "READ_ONLY"),
        (OPEN, COLLECTING, 3, "BUSY", "BUSY"),
        (FENCED, COLLECTING, 3, "BUSY", "BUSY"),
        (Damaged("torn"), Conditions(), 3, "IO_ERROR", "IO_ERROR"),
    ],
)
def test_an_add_is_judged_by_the_ledgers_mark_and_the_bookies_conditions(
    mark: Any, conditions: Conditions, epoch: int, ordinary: str, recovery: str, writer: Any
) -> None:
    for is_recovery, expected in ((False, ordinary), (True, recovery)):
        item = check_add(writer(7).add(0, epoch=epoch, recovery=is_recovery))
        verdict, admission = verdict_of(item, LedgerStatus(mark), conditions)
        assert verdict.status is AddStatus[expected], (is_recovery, verdict)
        assert bool(admission.writes.entries) == (expected == "OK")
        assert admission.needs_sync == (expected == "OK")


def test_the_first_add_writes_the_mark_with_token_and_epoch(writer: Any) -> None:
    verdict, admission = verdict_of(check_add(writer(7, 4).add(0, 1)), UNTOUCHED, Conditions())
    mark = LedgerMark(TOKEN, 4, stored=True)
    assert verdict == AddResult(AddStatus.OK)
    assert admission.writes.marks == {7: mark}
    assert admission.writes.entries == [(7, 0, writer(7).entry(0)), (7, 1, writer(7).entry(1))]
    assert admission.states == {7: LedgerStatus(mark, 1, 0)}


def test_an_append_to_a_known_ledger_writes_no_mark_and_looks_nothing_up(writer: Any) -> None:
    item = check_add(writer(7, 3).add(5, 6))
    state = LedgerStatus(OPEN, 4, 3)
    assert needed_lookups([item], {7: state}) == []
    _, admission = verdict_of(item, state, Conditions())
    assert admission.writes.marks == {}
    assert admission.states[7].last_entry == 6


def test_only_ids_that_are_not_new_are_looked_up(writer: Any) -> None:
    item = check_add(writer(7, 3).add(2, 4, 5))
    assert needed_lookups([item], {7: LedgerStatus(OPEN, 4, 3)}) == [(7, 2), (7, 4)]
    assert needed_lookups([item], {7: LedgerStatus(OPEN, tail_damage="torn")}) == [(7, 2), (7, 4), (7, 5)]


def test_the_same_bytes_again_are_ok_with_this_groups_fsync_and_not_written_twice(writer: Any) -> None:
    item = check_add(writer(7, 3).add(4))
    verdict, admission = verdict_of(item, LedgerStatus(OPEN, 4, 3), Conditions(), stored={(7, 4): writer(7).entry(4)})
    assert verdict.status is AddStatus.OK
    assert admission.needs_sync
    assert admission.writes.entries == []


def test_different_bytes_under_a_stored_id_are_a_conflict_that_names_both_checksums(writer: Any) -> None:
    sent, known = writer(7).entry(4, b"sent"), writer(7).entry(4, b"known")
    item = check_add(writer(7, 3).add(4, 5, payload=b"sent", recovery=True))
    verdict, admission = verdict_of(item, LedgerStatus(OPEN, 4, 3), Conditions(), stored={(7, 4): known})
    assert verdict.status is AddStatus.CONFLICT
    assert f"stored_crc32c=`{known[36:40].hex()}` sent_crc32c=`{sent[36:40].hex()}`" in verdict.message
    assert admission.writes.entries == []
    assert not admission.needs_sync


def test_a_conflict_within_one_group_is_seen_without_the_store(writer: Any) -> None:
    items = [check_add(writer(7, 3).add(0, payload=payload)) for payload in (b"first", b"other", b"first")]
    admission = admit(items, {7: UNTOUCHED}, {}, Conditions())
    assert [verdict.status.name for verdict in admission.verdicts if isinstance(verdict, AddResult)] == [
        "OK",
        "CONFLICT",
        "OK",
    ]
    assert admission.writes.entries == [(7, 0, writer(7).entry(0, b"first"))]


def test_a_hole_below_the_last_entry_is_filled(writer: Any) -> None:
    item = check_add(writer(7, 3).add(2))
    verdict, admission = verdict_of(item, LedgerStatus(OPEN, 4, 3), Conditions(), stored={(7, 2): None})
    assert verdict.status is AddStatus.OK
    assert admission.states[7] == LedgerStatus(OPEN, 4, 3)


@pytest.mark.parametrize("damage", [Damaged("torn"), b"not an envelope", encode(8, 4, 3, 1, b"x")])
def test_a_damaged_entry_is_healed_by_recovery_and_stops_an_ordinary_add(damage: Any, writer: Any) -> None:
    for recovery, expected in ((True, AddStatus.OK), (False, AddStatus.IO_ERROR)):
        item = check_add(writer(7, 3).add(4, recovery=recovery))
        verdict, admission = verdict_of(item, LedgerStatus(OPEN, 4, 3), Conditions(), stored={(7, 4): damage})
        assert verdict.status is expected
        assert len(admission.writes.entries) == int(recovery)


def test_an_add_after_a_fence_in_its_group_is_refused_and_one_before_it_is_not(writer: Any) -> None:
    items: list[Item] = [
        check_add(writer(7, 3).add(0)),
        Fence(7, 4, TOKEN),
        check_add(writer(7, 3).add(1)),
        check_add(writer(7, 4).add(1, recovery=True)),
    ]
    admission = admit(items, {7: UNTOUCHED}, {}, Conditions())
    assert [getattr(verdict, "status", verdict) for verdict in admission.verdicts] == [
        AddStatus.OK,
        Done(),
        AddStatus.FENCED,
        AddStatus.OK,
    ]
    assert admission.writes.marks[7] == LedgerMark(TOKEN, 4, fenced=True, stored=True)


@pytest.mark.parametrize(
    ("mark", "epoch", "token", "refused", "after"),
    [
        (None, 4, TOKEN, False, LedgerMark(TOKEN, 4, fenced=True)),
        (OPEN, 3, TOKEN, False, replace(OPEN, fenced=True)),
        (OPEN, 9, TOKEN, False, replace(OPEN, fenced=True, epoch=9)),
        (OPEN, 2, TOKEN, True, OPEN),
        (OPEN, 3, b"x", True, OPEN),
        (DELETED, 3, TOKEN, False, replace(DELETED, fenced=True)),
        (Damaged("torn"), 3, TOKEN, True, Damaged("torn")),
    ],
)
def test_a_fence_is_judged_by_token_and_epoch(mark: Any, epoch: int, token: bytes, refused: bool, after: Any) -> None:
    verdict, admission = verdict_of(Fence(7, epoch, token), LedgerStatus(mark), Conditions())
    assert bool(verdict.rejection) == refused
    assert admission.states[7].mark == after
    assert admission.needs_sync == (not refused)


def test_a_repeated_fence_needs_no_fsync() -> None:
    verdict, admission = verdict_of(Fence(7, 3, TOKEN), LedgerStatus(FENCED), Conditions())
    assert verdict == Done()
    assert not admission.needs_sync


def test_removing_leaves_a_tombstone_that_remembers_fence_epoch_and_token() -> None:
    verdict, admission = verdict_of(Remove(7, 99), LedgerStatus(FENCED, 4, 3), COLLECTING)
    tombstone = LedgerMark(TOKEN, 3, fenced=True, deleted_us=99)
    assert verdict == Done()
    assert admission.writes.deleted == [7]
    assert admission.states == {7: LedgerStatus(tombstone, NO_ENTRY, NO_ENTRY)}


def test_only_a_tombstone_is_forgotten() -> None:
    for mark, forgotten in ((DELETED, True), (OPEN, False), (replace(DELETED, stored=True), False), (None, False)):
        verdict, admission = verdict_of(Forget(7), LedgerStatus(mark), Conditions())
        assert (admission.writes.forgotten == [7]) == forgotten
        assert bool(verdict.rejection) != forgotten


HAVE, NOT, UNKNOWN = EntryOutcome.HAVE, EntryOutcome.PROVABLY_NOT, EntryOutcome.UNKNOWN


@pytest.mark.parametrize(
    ("mark", "conditions", "token", "present", "absent"),
    [
        (OPEN, ReadConditions(), TOKEN, HAVE, NOT),
        (FENCED, ReadConditions(), TOKEN, HAVE, NOT),
        (OPEN, ReadConditions(incomplete=True), TOKEN, HAVE, UNKNOWN),
        (OPEN, ReadConditions(collecting=True), TOKEN, UNKNOWN, UNKNOWN),
        (replace(DELETED, stored=True), ReadConditions(), TOKEN, HAVE, UNKNOWN),
        (None, ReadConditions(), TOKEN, HAVE, NOT),
        (None, ReadConditions(incomplete=True), TOKEN, HAVE, UNKNOWN),
        (OPEN, ReadConditions(), b"x", UNKNOWN, UNKNOWN),
        (Damaged("torn"), ReadConditions(), TOKEN, UNKNOWN, UNKNOWN),
    ],
)
def test_an_entry_is_denied_only_if_nothing_can_be_missing(
    mark: Any, conditions: ReadConditions, token: bytes, present: EntryOutcome, absent: EntryOutcome, writer: Any
) -> None:
    assert admit_read(token, [writer(7).entry(0)], mark, conditions).responses[0].outcome is present
    assert admit_read(token, [None], mark, conditions).responses[0].outcome is absent
    assert admit_read(token, [Damaged("torn")], mark, conditions).responses[0].outcome is UNKNOWN


@pytest.mark.parametrize("flip", range(0, 47, 3))
def test_an_entry_with_any_byte_changed_is_damaged(flip: int, writer: Any) -> None:
    data = bytearray(writer(7).entry(4))
    data[flip] ^= 0x10
    assert isinstance(verified(bytes(data), 7, 4), Damaged)
    assert isinstance(verified(writer(7).entry(5), 7, 4), Damaged)


@pytest.mark.parametrize(
    ("state", "conditions", "outcome", "lac", "last"),
    [
        (LedgerStatus(OPEN, 4, 3), ReadConditions(), HAVE, 3, 4),
        (LedgerStatus(FENCED), ReadConditions(), NOT, -1, -1),
        (UNTOUCHED, ReadConditions(), NOT, -1, -1),
        (LedgerStatus(OPEN, 4, 3), ReadConditions(incomplete=True), UNKNOWN, -1, -1),
        (UNTOUCHED, ReadConditions(incomplete=True), UNKNOWN, -1, -1),
        (LedgerStatus(DELETED), ReadConditions(), UNKNOWN, -1, -1),
        (LedgerStatus(OPEN, 4, 3, "torn"), ReadConditions(), UNKNOWN, -1, -1),
        (LedgerStatus(Damaged("torn")), ReadConditions(), UNKNOWN, -1, -1),
    ],
)
def test_a_lac_is_stated_only_where_nothing_can_be_missing(
    state: LedgerStatus, conditions: ReadConditions, outcome: EntryOutcome, lac: int, last: int
) -> None:
    result = admit_lac_read(TOKEN, state, conditions)
    assert (result.outcome, result.lac, result.last_entry) == (outcome, lac, last)
    assert result.fenced == (isinstance(state.mark, LedgerMark) and state.mark.fenced)


def test_entries_that_could_not_be_read_again_are_refused_before_they_are_queued(writer: Any) -> None:
    good = writer(7).add(0, 1)
    broken = bytearray(writer(7).entry(0))
    broken[-1] ^= 1
    for bad in (
        good._replace(entries=()),
        good._replace(ledger_id=0),
        good._replace(ledger_id=8),
        good._replace(token=b""),
        good._replace(entries=good.entries[::-1]),
        good._replace(entries=(good.entries[0], good.entries[0])),
        good._replace(entries=(bytes(broken),)),
        good._replace(entries=(b"",)),
        good._replace(entries=(encode(7, 3, 3, 1, b"lac is not below"),)),
        good._replace(entries=(encode(7, 1 << 63, 0, 1, b"id is too high"),)),
    ):
        with pytest.raises(DamagedEnvelope):
            check_add(bad)
    assert isinstance(check_add(good), Add)


@pytest.mark.parametrize("at", [0, 4, 9])
def test_a_long_run_is_checked_as_strictly_as_single_entries(writer: Any, at: int) -> None:
    good = writer(7).add(*range(5, 15))
    assert check_add(good).envelopes == [verify(entry) for entry in good.entries]
    entry, entry_id = good.entries[at], 5 + at
    flipped = [entry[:n] + bytes([entry[n] ^ 1]) + entry[n + 1 :] for n in range(len(entry))]
    invalid = [encode(7, entry_id, lac, 1, b"") for lac in (-2, entry_id)]
    for bad in (*flipped, *invalid, entry[:39], encode(8, entry_id, 0, 1, b""), good.entries[at - 1 if at else 1]):
        with pytest.raises(DamagedEnvelope):
            check_add(good._replace(entries=(*good.entries[:at], bad, *good.entries[at + 1 :])))
    with pytest.raises(DamagedEnvelope):
        check_add(good._replace(entries=tuple(encode(7, (1 << 63) - 9 + n, 0, 1, b"") for n in range(10))))
    with_gap = good._replace(entries=good.entries[:at] + good.entries[at + 1 :])
    assert check_add(with_gap).envelopes == [verify(entry) for entry in with_gap.entries]
