"""Ids, times, keys and positions as users meet them."""

import copy
import json
import pickle
import weakref
from collections.abc import Callable
from datetime import UTC, datetime, timedelta, timezone
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from magnetar.client import EARLIEST, LATEST, InvalidArgument, Message, MessageBatch, MessageId
from magnetar.client._producer.validation import checked_properties
from magnetar.client.message import Origin, from_microseconds, readable_key, to_microseconds
from magnetar.client.positions import start_position
from magnetar.runtime.backoff import ExponentialBackoff
from magnetar.wire.batch import Columns, encode_batch, parse_header, wrap_kafka_records
from magnetar.wire.kafka_records import seal_records
from magnetar.wire.selection import from_indices


@given(st.integers(0, (1 << 64) - 1), st.none() | st.integers(0, (1 << 64) - 1))
def test_a_message_id_and_its_text_are_inverse(shard: int, offset: int | None) -> None:
    message_id = MessageId(shard, offset)
    assert MessageId.parse(str(message_id)) == message_id


@pytest.mark.parametrize(
    "text", ["", "1", "1:", ":1", "a:1", "1:2:3", " 1:2", "-1:2", "1:٣", f"1:{1 << 64}", f"{1 << 64}:1"]
)
def test_what_is_not_a_message_id_is_refused(text: str) -> None:
    with pytest.raises(InvalidArgument):
        MessageId.parse(text)


def test_message_ids_are_ordered_within_a_shard_only() -> None:
    assert MessageId(1, 5) < MessageId(1, 6)
    assert MessageId(1, 6) >= MessageId(1, 6)
    assert max(MessageId(1, 3), MessageId(1, 9)) == MessageId(1, 9)
    with pytest.raises(TypeError):
        assert MessageId(1, 5) < MessageId(2, 6)
    assert len({MessageId(1, 5), MessageId(1, 5)}) == 1


def test_times_are_exact_to_the_microsecond_and_in_utc() -> None:
    time = datetime(2013, 1, 31, 23, 59, 59, 999_999, tzinfo=timezone(timedelta(hours=-5)))
    assert from_microseconds(to_microseconds(time)) == time
    assert from_microseconds(to_microseconds(time)).tzinfo is UTC
    assert to_microseconds(datetime(1969, 12, 31, 23, 59, 59, tzinfo=UTC)) == -1_000_000


@example(datetime(9999, 12, 31, 23, tzinfo=timezone(timedelta(hours=-5))))
@example(datetime(1, 1, 1, 1, tzinfo=timezone(timedelta(hours=5))))
@given(st.datetimes(timezones=st.integers(-1439, 1439).map(lambda minutes: timezone(timedelta(minutes=minutes)))))
def test_a_time_that_is_taken_can_be_read(time: datetime) -> None:
    try:
        time_us = to_microseconds(time)
    except InvalidArgument:
        assert time.year in (1, 9999)
    else:
        assert from_microseconds(time_us) == time


def test_a_time_that_no_datetime_has_is_read_as_the_nearest_one() -> None:
    """Other programs can send it. Raising would keep a consumer from what comes after it."""
    assert from_microseconds((1 << 63) - 1) == datetime.max.replace(tzinfo=UTC)
    assert from_microseconds(-(1 << 62)) == datetime.min.replace(tzinfo=UTC)


def test_a_naive_time_is_refused_with_the_remedy() -> None:
    with pytest.raises(InvalidArgument, match=r"timezone.utc"):
        to_microseconds(datetime(2013, 1, 1))


COLUMNS = Columns(
    [b"0", b"one", b""],
    [None, b"k", b"\xff"],
    [{"a": "b"}, None, None],
    [None, 1_000_000, None],
)


@pytest.fixture
def batch() -> MessageBatch:
    """Messages 0 and 1 of three, delivered for the second time."""
    data = encode_batch(COLUMNS, producer_id=bytes(16), epoch=0, previous=-1, last=2)
    return MessageBatch(
        Origin("a/b/c", 3), data, parse_header(data),
        first_offset=7, publish_time_us=5, chosen=from_indices(3, [0, 1]), redeliveries={1: 2},
    )  # fmt: skip


def values(message: Message) -> list[Any]:
    names = ["payload", "key", "properties", "event_time", "publish_time", "id", "topic", "redelivery_count"]
    return [getattr(message, name) for name in names]


@pytest.mark.parametrize(
    "copied", [Message.copy, copy.copy, copy.deepcopy, lambda one: pickle.loads(pickle.dumps(one))]
)
def test_a_copy_of_a_message_has_its_values_and_not_its_batch(
    batch: MessageBatch, copied: Callable[[Message], Message]
) -> None:
    for message in batch:
        assert values(copied(message)) == values(message)
        assert values(copied(copied(message))) == values(message)
    one = copied(batch.messages()[1])
    assert one.batch.to_arrow().to_pylist() == batch.to_arrow().to_pylist()[1:]
    part = batch.part(1)
    alive = weakref.ref(part)
    one = copied(part.messages()[0])
    del part
    assert (alive(), one.id) == (None, MessageId(3, 8))


def test_a_deep_copy_is_acknowledged_as_the_message_is(batch: MessageBatch) -> None:
    """dataclasses.asdict makes one of a field with a message or a batch."""
    message = batch.messages()[1]
    assert copy.deepcopy(message).batch.source is batch.source
    assert copy.deepcopy(batch).source is batch.source


@pytest.mark.parametrize("taken", [list, lambda batch: [one.copy() for one in batch]], ids=["messages", "copies"])
def test_properties_are_a_dict_that_no_other_message_has(
    batch: MessageBatch, taken: Callable[[MessageBatch], list[Message]]
) -> None:
    first, second = taken(batch)
    assert json.dumps([first.properties, second.properties]) == '[{"a": "b"}, {}]'
    assert pickle.loads(pickle.dumps(first.properties)) == copy.deepcopy(first.properties) == {"a": "b"}
    second.properties["seen"] = "yes"
    assert (first.properties, second.properties) == ({"a": "b"}, {"seen": "yes"})


def test_messages_without_properties_share_no_dict() -> None:
    data = encode_batch(Columns([b"1", b"2"]), producer_id=bytes(16), epoch=0, previous=-1, last=1)
    batch = MessageBatch(Origin("a/b/c", 3), data, parse_header(data), first_offset=0, publish_time_us=5)
    batch.properties[0]["seen"] = "yes"
    assert [message.properties for message in batch] == [{"seen": "yes"}, {}]


def test_a_batch_is_pickled_as_its_messages(batch: MessageBatch) -> None:
    assert [values(one) for one in pickle.loads(pickle.dumps(batch))] == [values(one) for one in batch]


def test_a_message_of_a_kafka_client_keeps_its_values_in_copies_and_pickles() -> None:
    sent = [b"\x0e\0\0\0\x01\x021\0", b"\x1c\0\0\x02\x02k\x01\x02\x06raw\x04\xff\x00"]
    records = seal_records(sent, count=2, first_offset=0, attributes=0, first_timestamp=0, max_timestamp=0)
    data = wrap_kafka_records(records, count=2, producer_id=bytes(16), epoch=0, previous=-1, last=1, slot=0)
    batch = MessageBatch(Origin("a/b/c", 3), data, parse_header(data), first_offset=7, publish_time_us=5)
    first, second = batch
    assert (first.deleted, second.deleted, batch.deleted) == (False, True, [False, True])
    for copied in (
        second,
        second.copy(),
        pickle.loads(pickle.dumps(second)),
        pickle.loads(pickle.dumps(batch)).messages()[1],
    ):
        assert (copied.payload, copied.key, copied.deleted, copied.id) == (b"", "k", True, MessageId(3, 8))
        # So a program can send it on.
        assert checked_properties(copied.properties) == {"raw": "\udcff\x00"}


def test_keys_are_text_if_they_can_be() -> None:
    assert readable_key("Ünï".encode()) == "Ünï"
    assert readable_key(b"") == ""
    assert readable_key(b"\xff") == b"\xff"
    assert readable_key(None) is None


def test_positions_say_what_they_are() -> None:
    assert start_position(EARLIEST).earliest is True
    assert start_position(LATEST).WhichOneof("position") == "earliest"
    assert start_position(MessageId(3, 7)).offset == 7
    assert start_position(datetime(1970, 1, 1, tzinfo=UTC)).time_us == 0


@pytest.mark.parametrize(
    "attempt",
    [
        lambda: start_position(MessageId(1, None)),
        lambda: start_position("soonest"),
        lambda: start_position(datetime(2020, 1, 1)),
    ],
)
def test_positions_that_are_none_are_refused(attempt: Callable[[], object]) -> None:
    with pytest.raises(InvalidArgument):
        attempt()


def test_waits_double_up_to_a_limit_and_restart_after_a_success() -> None:
    delays = ExponentialBackoff(lambda: 1.0, first_s=0.02, max_s=2.0)
    assert [round(delays.next_s(), 3) for _ in range(9)] == [0.02, 0.04, 0.08, 0.16, 0.32, 0.64, 1.28, 2.0, 2.0]
    delays.reset()
    assert delays.next_s() == 0.02


def test_a_broker_that_names_the_owner_is_followed_at_once_but_not_in_a_circle() -> None:
    delays = ExponentialBackoff(lambda: 0.0, first_s=0.02, max_s=2.0)
    assert delays.next_s(at_once=True) == 0.0
    assert delays.next_s(at_once=True) > 0.0


def test_a_broker_may_ask_for_more_time_but_not_for_ever() -> None:
    delays = ExponentialBackoff(lambda: 0.0)
    assert delays.next_s(at_least_s=0.5) == 0.5
    assert delays.next_s(at_least_s=3600.0) == 2.0
