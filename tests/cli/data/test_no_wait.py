"""When `consume --no-wait` has printed everything that it can get."""

from dataclasses import dataclass, field
from typing import Any

import pytest

from magnetar.cli.data.consume import PrintOptions, Unprinted
from magnetar.cli.data.printing import Shape
from magnetar.cli.framework.command import CommandFailed, SubscriptionKind
from magnetar.client import EARLIEST, ConsumerDescription, CursorDescription, MessageId, SubscriptionDescription

ME = "host-1-a1b2"
OTHER = "host-2-a1b2"


@dataclass
class Reported:
    """Shards whose brokers have nothing more for this consumer."""

    caught_up: set[int] = field(default_factory=set)
    consumer_name: str = ME

    def is_caught_up(self, shard_id: int) -> bool:
        return shard_id in self.caught_up


@dataclass(frozen=True)
class Printed:
    id: MessageId


def cursor(shard: int, floor: int, end: int, backlog: int | None = None) -> CursorDescription:
    return CursorDescription(shard, floor, 0, end, end - floor if backlog is None else backlog, 0, 0)


def consumer(name: str, shard: int, *, active: bool = True, unacked: int = 0) -> ConsumerDescription:
    return ConsumerDescription(name, shard, active, unacked, 1000, 1 << 20, "")


def described(*cursors: CursorDescription, consumers: tuple[ConsumerDescription, ...] = ()) -> SubscriptionDescription:
    backlog = sum(one.backlog_messages for one in cursors)
    return SubscriptionDescription("s", None, backlog, 0, 0.0, cursors, consumers, ("shard 1: a reason",))


def unprinted(
    description: SubscriptionDescription,
    type: SubscriptionKind = SubscriptionKind.stream,
    timeout_s: float = 30.0,
    reported: Reported | None = None,
) -> Unprinted:
    options = PrintOptions("t", "s", type, EARLIEST, None, True, Shape.raw, timeout_s)
    return Unprinted(options, description, reported or Reported())


def printed(waiting: Unprinted, *ids: tuple[int, int]) -> bool:
    messages: Any = [Printed(MessageId(shard, offset)) for shard, offset in ids]
    waiting.printed(messages)
    return waiting.is_empty


def test_without_a_backlog_there_is_nothing_to_wait_for() -> None:
    assert unprinted(described()).is_empty
    assert unprinted(described(cursor(1, 5, 5), cursor(2, 0, 0))).is_empty


def test_each_shard_ends_with_the_last_message_of_the_beginning() -> None:
    waiting = unprinted(described(cursor(1, 0, 3), cursor(2, 4, 6)))
    assert not printed(waiting, (1, 0), (1, 1))
    assert not printed(waiting, (1, 2))
    assert not printed(waiting, (2, 4))
    assert printed(waiting, (2, 5))


def test_a_message_stored_later_ends_its_shard_too_so_that_a_steady_producer_does_not_prevent_the_end() -> None:
    assert printed(unprinted(described(cursor(1, 0, 3)), SubscriptionKind.queue), (1, 7), (1, 8))


def test_the_description_is_asked_for_when_brokers_have_nothing_more_or_the_timeout_is_over() -> None:
    reported = Reported()
    description = described(cursor(1, 0, 3), cursor(2, 0, 3))
    waiting = unprinted(description, reported=reported)
    assert not waiting.may_be_over
    reported.caught_up = {1}
    assert not waiting.may_be_over
    reported.caught_up = {1, 2}
    assert waiting.may_be_over
    assert unprinted(description, timeout_s=0.0).may_be_over


def test_a_report_ends_nothing_while_the_owner_has_messages_that_others_do_not_hold() -> None:
    """As when the broker that reported was replaced and did not know it."""
    waiting = unprinted(described(cursor(1, 0, 3)), reported=Reported({1}))
    waiting.check(described(cursor(1, 0, 3), consumers=(consumer(ME, 1),)))
    assert not waiting.is_empty


def test_a_check_ends_what_was_acknowledged_meanwhile_by_others() -> None:
    waiting = unprinted(described(cursor(1, 0, 3), cursor(2, 0, 3)))
    waiting.check(described(cursor(1, 3, 9), cursor(2, 2, 3)))
    assert not waiting.is_empty
    waiting.check(described(cursor(1, 3, 9), cursor(2, 3, 3)))
    assert waiting.is_empty


def test_a_shard_that_another_stream_consumer_reads_is_not_waited_for(capsys: pytest.CaptureFixture[str]) -> None:
    waiting = unprinted(described(cursor(1, 0, 3)))
    waiting.check(described(cursor(1, 0, 3), consumers=(consumer(OTHER, 1), consumer(ME, 1, active=False))))
    assert waiting.is_empty
    assert "other consumers have them: 3 messages" in capsys.readouterr().err


def test_a_queue_is_waited_for_while_messages_are_left_or_on_their_way_here() -> None:
    waiting = unprinted(described(cursor(1, 0, 10)), SubscriptionKind.queue)
    mine, others = consumer(ME, 1, unacked=4), consumer(OTHER, 1, unacked=6)
    waiting.check(described(cursor(1, 0, 10), consumers=(mine, others)))
    assert not waiting.is_empty
    waiting.check(described(cursor(1, 0, 10, backlog=7), consumers=(consumer(ME, 1), others)))
    assert not waiting.is_empty
    waiting.check(described(cursor(1, 0, 10, backlog=6), consumers=(consumer(ME, 1), others)))
    assert waiting.is_empty


def test_a_consumer_that_is_about_to_be_attached_again_waits() -> None:
    waiting = unprinted(described(cursor(1, 0, 3)))
    waiting.check(described(cursor(1, 0, 3), consumers=(consumer(OTHER, 1),)))
    assert not waiting.is_empty


def test_messages_that_do_not_come_are_an_error_with_the_reason_and_never_a_quiet_end() -> None:
    waiting = unprinted(described(cursor(1, 0, 3)), timeout_s=0.0)
    with pytest.raises(CommandFailed, match="3 messages did not arrive within 0 s: shard 1: a reason") as failed:
        waiting.check(described(cursor(1, 0, 3), consumers=(consumer(ME, 1),)))
    assert failed.value.exit_code == 124
