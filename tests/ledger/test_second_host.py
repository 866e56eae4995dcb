"""A writer confirms entries on one host only once the others have failed. A bookie's name begins with its host."""

import random

import pytest
from ledger.test_writer_core import Writer

from magnetar.ledger.effects import Awaits, Commit, Report, ReportKind
from magnetar.ledger.transport.bookie_rpc import AddStatus
from magnetar.ledger.writer import WriterCore, WriterLimits
from magnetar.metadata.model.records import BookieState
from testing.ledger_world import ledger_record, registration

TIMEOUT_S = WriterLimits().add_timeout_s


def on_host(name, **facts):
    return registration(name, node=name[0], **facts)


class HostWriter(Writer):
    def __init__(self, members, spares="", failed=None, quorums="3/3/2"):
        self.record = ledger_record(members.split(), quorums)
        super().__init__(self.record, "", WriterLimits())
        self.registered = {name: on_host(name) for name in f"{members} {spares}".split()}
        self.core = WriterCore(self.record, list(self.registered.values()), random.Random(1), failed=failed)
        self.reports, self.changes, self.awaited = [], [], []
        self.start()

    def event(self, effects):
        self.reports += [one.kind for one in effects if isinstance(one, Report)]
        self.changes += [" ".join(one.new.fragments[-1].bookies) for one in effects if isinstance(one, Commit)]
        self.awaited += [one.bookies for one in effects if isinstance(one, Awaits)]
        return super().event(effects)

    def is_confirmed_by(self, names):
        """Adds an entry, lets these bookies store everything, and returns whether that confirms the entry."""
        self.add(b"entry")
        return self.stores(names)

    def stores(self, names):
        for name in names.split():
            while self.last.get(name):
                self.response(name)
        return self.core.lac == self.core.next_entry - 1


@pytest.mark.parametrize(
    ("members", "quorums", "stored", "is_confirmed"),
    [
        ("a1 a2 b1", "3/3/2", "a1 a2", False),
        ("a1 a2 b1", "3/3/2", "a2 b1", True),
        ("a1 b1 c1", "3/3/2", "a1 b1", True),
        ("a1 a2 a3", "3/3/2", "a1 a2", True),
        ("a1 a2 b1", "3/3/1", "a1", True),
        ("a1 a2 b1 b2", "4/4/2", "b1 b2", False),
        ("a1 a2 b1", "3/2/2", "a1 a2", True),
    ],
)
def test_an_entry_waits_for_a_second_host_of_its_write_set(members, quorums, stored, is_confirmed):
    writer = HostWriter(members, quorums=quorums)
    assert writer.is_confirmed_by(stored) == is_confirmed
    assert writer.stores(members)
    assert (writer.reports, writer.changes) == ([], [])


def test_a_failed_host_is_reported_and_keeps_its_slot_and_is_awaited_again_once_it_responds():
    writer = HostWriter("a1 a2 b1", "a3")
    assert not writer.is_confirmed_by("a1 a2")
    writer.tick(TIMEOUT_S)
    assert (writer.core.lac, writer.reports) == (0, [ReportKind.MEMBER_FAILED, ReportKind.ONE_HOST])
    writer.tick(TIMEOUT_S + 1)
    assert writer.is_confirmed_by("a1 a2")
    writer.stores("b1")
    assert not writer.is_confirmed_by("a1 a2")
    assert (writer.changes, writer.awaited) == ([], [{"b1"}])


def test_a_busy_host_is_awaited_and_named_as_the_reason():
    writer = HostWriter("a1 a2 b1")
    assert not writer.is_confirmed_by("a1 a2")
    writer.response("b1", AddStatus.BUSY)
    assert writer.core.stalled == "only one host's bookies respond: b1 RESENDING: BUSY"


@pytest.mark.parametrize("change", [{"gone": "b1"}, {}])
def test_a_host_without_a_session_or_without_space_is_replaced_and_not_awaited(change):
    writer = HostWriter("a1 a2 b1", "a3")
    assert not writer.is_confirmed_by("a1 a2")
    writer.register(on_host("b1", state=BookieState.READ_ONLY), **change)
    assert (writer.core.lac, writer.reports, writer.changes) == (0, [ReportKind.ONE_HOST], ["a1 a2 a3"])
    assert writer.awaited == [{"b1"}, set()]


def test_entries_wait_for_a_spare_on_another_host_but_not_for_a_metadata_store_that_hangs():
    writer = HostWriter("a1 a2 b1", "a3 b2")
    writer.register(gone="b1")
    assert writer.changes == ["a1 a2 b2"]
    assert not writer.is_confirmed_by("a1 a2")
    assert TIMEOUT_S in writer.wakes
    writer.tick(TIMEOUT_S)
    assert (writer.core.lac, writer.reports) == (0, [ReportKind.ONE_HOST])
    writer.committed()
    assert not writer.is_confirmed_by("a1 a2")
    assert writer.stores("b2")


def test_a_host_that_returns_joins_a_ledger_on_one_host_before_the_next_confirmation():
    writer = HostWriter("a1 a2 a3")
    writer.register(on_host("b1", cordoned=True))
    assert writer.changes == ["a1 a2 b1"]
    assert not writer.is_confirmed_by("a1 a2 a3")
    writer.committed()
    assert writer.stores("b1")
    assert len(writer.changes) == 1


def test_the_last_member_on_another_host_is_replaced_if_the_ack_quorum_needs_its_slot():
    writer = HostWriter("a1 b1", "a2", quorums="2/2/2")
    assert not writer.is_confirmed_by("a1")
    writer.tick(TIMEOUT_S)
    writer.committed()
    assert writer.stores("a2")


def test_writers_share_that_a_bookie_has_failed_and_that_it_works_again():
    failed = {}
    first = HostWriter("a1 a2 b1", failed=failed)
    first.is_confirmed_by("a1 a2")
    first.tick(TIMEOUT_S)
    busy, idle = HostWriter("a1 a2 b1", failed=failed), HostWriter("a1 a2 b1", failed=failed)
    assert busy.is_confirmed_by("a1 a2"), "a new segment does not wait for the timeout again"
    busy.stores("b1")
    assert not busy.is_confirmed_by("a1 a2")
    assert not idle.is_confirmed_by("a1 a2")


def test_an_idle_writer_does_not_wait_for_a_bookie_that_has_just_failed_another():
    failed = {}
    first, idle = HostWriter("a1 a2 b1", failed=failed), HostWriter("a1 a2 b1", failed=failed)
    first.is_confirmed_by("a1 a2")
    first.tick(TIMEOUT_S)
    assert idle.is_confirmed_by("a1 a2")
    assert idle.reports == [ReportKind.ONE_HOST]
    idle.stores("b1")
    assert not idle.is_confirmed_by("a1 a2")


@pytest.mark.parametrize(("members", "gone"), [("a1 a2 b1", "b1"), ("a1 a2 a3", "")])
def test_a_bookie_that_joins_as_the_second_host_paces_the_ledger(members, gone):
    writer = HostWriter(members)
    writer.register(on_host("b2"), gone=gone)
    writer.committed()
    assert writer.awaited[-1] == {"b2"}


def test_only_a_second_host_that_has_missed_entries_and_could_take_them_is_named():
    writer = HostWriter("a1 a2 b1")
    writer.register(gone="b1")
    writer.register(on_host("b1"))
    assert writer.is_confirmed_by("a1 b1")
    assert not writer.core.second_host_lacks_entries
    writer.register(gone="b1")
    assert writer.is_confirmed_by("a1 a2")
    assert not writer.core.second_host_lacks_entries
    writer.register(on_host("b1"))
    assert writer.core.second_host_lacks_entries


def test_no_entries_pile_up_for_a_bookie_that_has_failed_another_writer():
    writer = HostWriter("a1 a2 b1", failed={"b1": 30.0})
    assert writer.is_confirmed_by("a1 a2")
    writer.response("b1", AddStatus.BUSY)
    assert writer.core.is_replicated
    assert writer.reports == [ReportKind.MEMBER_FAILED]
