"""When the messages of a `Subscribe` call time out, and which deliveries count. Also the form of receipts."""

import pytest

from magnetar.gateway.core.receipts import Receipt, Subscription, parse_receipts
from magnetar.gateway.grpc_api.in_flight import InFlight
from magnetar.wire.cursor_version import cursor_version, is_outdated

A, B, C = (Receipt(1, offset, 7) for offset in range(3))


def sent(*receipts, is_suspect=False):
    in_flight = InFlight(visibility_s=8)
    for receipt in receipts:
        in_flight.sent(receipt, 0, is_suspect=is_suspect)
    return in_flight


def test_the_messages_behind_one_that_hangs_are_excused():
    in_flight = sent(A, B, C)
    assert in_flight.advance(7.9) == ([], [])
    assert in_flight.advance(8) == ([A], [B, C])
    assert not in_flight


def test_a_timeout_starts_when_the_earlier_messages_are_settled():
    in_flight = sent(A, B, C)
    in_flight.settled([A], 7)
    assert [in_flight.renewals(), in_flight.renewals()] == [{17: [B, C]}, {}]
    assert in_flight.advance(14.9) == ([], [])
    assert in_flight.advance(15) == ([B], [C])


def test_responses_to_later_messages_do_not_postpone_a_timeout():
    in_flight = sent(A, B, C)
    in_flight.settled([C], 7)
    assert in_flight.advance(8) == ([A, B], [])


def test_a_message_behind_a_long_job_is_excused_even_as_a_suspect():
    in_flight = sent(A)
    in_flight.extended([A], 1, 3600)
    in_flight.sent(B, 2, is_suspect=True)
    assert in_flight.advance(10) == ([], [B])
    assert in_flight.advance(3601) == ([A], [])


def test_the_limit_on_suspects_grows_for_a_caller_that_collects_a_batch():
    in_flight = sent(A, is_suspect=True)
    in_flight.advance(0.9)
    assert in_flight.suspects_allowed == 0
    in_flight.advance(1)
    assert in_flight.suspects_allowed == 1


@pytest.mark.parametrize("is_orderly", [False, True])
def test_the_end_of_a_call_counts_only_for_a_message_that_must_be_the_cause(is_orderly):
    assert sent(A).ended(is_orderly=is_orderly) == ([A], [])
    assert sent(A, B).ended(is_orderly=is_orderly) == ([], [A, B])
    in_flight = sent(A)
    in_flight.settled([A], 1)
    in_flight.sent(B, 1, is_suspect=True)
    assert in_flight.ended(is_orderly=is_orderly) == (([], [B]) if is_orderly else ([B], []))


def test_only_the_message_that_a_caller_is_stuck_on_counts_until_the_caller_responds():
    in_flight = sent(A)
    in_flight.advance(8)
    in_flight.sent(again := A._replace(lease_id=1), 8)
    assert in_flight.advance(16) == ([again], [])
    in_flight.sent(B, 16)
    assert in_flight.advance(24) == ([], [B])
    in_flight.requested([A], 25, is_finished=True)
    in_flight.sent(C, 25)
    assert in_flight.advance(33) == ([C], [])
    in_flight.sent(B, 33, is_suspect=True)
    assert in_flight.ended(is_orderly=False) == ([], [B])


@pytest.mark.parametrize(("is_finished", "failures"), [(True, ([B], [C])), (False, ([], [B, C]))])
def test_messages_wait_behind_the_jobs_of_an_earlier_call(is_finished, failures):
    in_flight = sent(B, C)
    in_flight.requested([A], 7, is_finished=is_finished)
    assert [in_flight.advance(14.9), in_flight.advance(15)] == [([], []), failures]


@pytest.mark.parametrize(("redeliveries", "counted"), [(1, 0), (2, 0), (3, 1)])
def test_a_suspect_in_the_buffer_of_a_dying_caller_is_excused_at_first(redeliveries, counted):
    in_flight = sent(A)
    in_flight.sent(B._replace(redeliveries=redeliveries), 1, is_suspect=True)
    assert len(in_flight.ended(is_orderly=False).counted) == counted


def test_a_receipt_has_a_fixed_form():
    subscription = Subscription("", "a/b/orders", "mailer")
    receipt = Receipt(3, 1200, cursor_version("main", "mailer", 5, 2), (1 << 48) - 1, 255, 1000, is_last=True)
    text = receipt.text(subscription)
    assert text == "3.1200.eabd1f5632f666ffffffffffffff3e81.a6b2aec9"
    assert parse_receipts([text], subscription) == ({receipt: text}, [])


def test_a_version_is_outdated_in_another_cluster_after_a_recreation_and_after_a_seek():
    current = cursor_version("main", "mailer", 5, 2)
    for other in (("standby", "mailer", 5, 2), ("main", "mailer", 4, 2), ("main", "mailer", 5, 1)):
        assert is_outdated(cursor_version(*other), current)
    assert not is_outdated(cursor_version("main", "audit", 6, 0), current)
