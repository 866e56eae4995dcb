"""Messages of a queue that consumers give back: delays, answers, and the order of keys."""

import asyncio
from collections.abc import Callable
from datetime import timedelta
from typing import NoReturn

import pytest

from magnetar.client import EARLIEST, Backoff, Client, InvalidArgument, NotAuthorized
from magnetar.client._fetcher.nacks import ShardNacks, delay_in_s
from magnetar.v1 import broker_pb2
from testing.scripted_broker import Fate, ScriptedCluster, Shard, error


@pytest.fixture
async def shard(cluster: ScriptedCluster, client: Client) -> Shard:
    """Three messages of one key, in a cluster that keeps delays."""
    (shard,) = cluster.create("jobs").shards.values()
    async with client.producer("jobs") as producer:
        await producer.send_many([b"0", b"1", b"2"], keys=["ann"] * 3)
    return shard


def test_a_backoff_doubles_up_to_its_last_value() -> None:
    assert [Backoff(1, 10).delay_s(count) for count in (0, 1, 2, 3, 4, 5000)] == [1, 2, 4, 8, 10, 10]
    assert Backoff(0, 0).delay_s(3) == 0


@pytest.mark.parametrize(
    "wrong",
    [
        lambda: Backoff(2, 1),
        lambda: Backoff(-1, 1),
        lambda: Backoff("1", "5"),  # type: ignore[arg-type]
        lambda: delay_in_s(-1, lambda: 0.0),
        lambda: delay_in_s(86_401, lambda: 0.0),
    ],
)
def test_impossible_delays_are_refused(wrong: Callable[[], object]) -> None:
    with pytest.raises(InvalidArgument):
        wrong()


def test_groups_without_an_answer_are_named_and_end_once() -> None:
    nacks = ShardNacks()
    sent = nacks.add([(3, 4)], 5.0, 100.0, counted=True, slots={7: 3})
    assert nacks.overtaking([9], [7]) == {7}
    assert nacks.add([(4, 5)], 5.0, 100.0, counted=True) is sent
    later = nacks.add([(9, 10)], 0.0, 100.0, counted=False)
    assert nacks.next_group() is sent
    assert sent.ranges == [(3, 5)]
    nacks.sent(1, sent)
    assert nacks.name_all() == [sent, later]
    assert not nacks.overtaking([9], [7]), "what comes after the opening comes in order"
    assert sent.delay_ms(102.0) == 3000
    assert nacks.on_response(1) is None
    newer = nacks.add([(7, 8)], 0.0, 101.0, counted=True)
    nacks.end_named([sent, later])
    assert nacks.groups() == [newer]


def test_a_group_is_sent_without_a_look_at_all_other_delays() -> None:
    """Programs that choose delays at random have as many groups as messages."""

    class Delays(dict):  # type: ignore[type-arg]
        def items(self) -> NoReturn:
            raise AssertionError

        __iter__ = keys = values = items

    nacks = ShardNacks()
    nacks._open = Delays()
    for offset in range(3):
        nacks.add([(offset, offset + 1)], offset / 10, 0.0, counted=True)
    assert [nacks.next_group().ranges for _ in range(3)] == [[(0, 1)], [(1, 2)], [(2, 3)]]
    assert len(nacks._open) == 0


def test_until_the_broker_knows_later_messages_of_the_slot_must_not_reach_the_user() -> None:
    nacks = ShardNacks()
    for request, offset in enumerate((3, 5)):
        nacks.add([(offset, offset + 1)], 0.0, 100.0, counted=offset == 3, slots={7: offset})
        nacks.sent(request, nacks.next_group())
    nacks.add([(8, 9)], 0.0, 100.0, counted=False, slots={8: 8})
    assert nacks.overtaking([2, 4, 9], [7, 7, 6]) == {7}
    assert not nacks.overtaking([2, 7], [7, 8]), "they are earlier"
    assert not nacks.overtaking([3, 4], [7, 7]), "3 comes again, so the broker knew of it"
    assert nacks.overtaking([6], [7]) == {7}, "it may not know of 5"
    assert not nacks.overtaking([5, 6], [7, 7])
    assert nacks.overtaking([9], [8]) == {8}
    assert len(nacks.groups()) == 3, "they have no answer"


async def test_a_failed_message_that_comes_again_before_the_answer_reaches_the_user(
    cluster: ScriptedCluster, client: Client, shard: Shard
) -> None:
    fates = [Fate.STORE_SILENTLY]
    cluster.on_nack = lambda: fates.pop() if fates else Fate.STORE
    async with client.queue_consumer(
        "jobs", subscription="q", key_ordered=True, start=EARLIEST, redelivery=Backoff(0.1)
    ) as queue:
        queue.nack(await queue.receive(5))
        assert [(await queue.receive(5)).payload for _ in range(3)] == [b"0", b"1", b"2"]
    assert len(cluster.nacks) == 1


async def test_the_end_of_an_attempt_that_was_given_back_does_not_end_the_next_one(
    client: Client, shard: Shard
) -> None:
    async with client.queue_consumer(
        "jobs", subscription="q", start=EARLIEST, redelivery=Backoff(0, 0), prefetch=3
    ) as queue:
        first = await queue.receive(5)
        async with first:
            queue.nack(first)
            *_, again = [await queue.receive(5) for _ in range(3)]
            assert again.id == first.id
        queue.nack(first)
        queue.nack(again)
        assert (await queue.receive(5)).redelivery_count == 2
        assert not shard.subscriptions["q"].acked


async def test_the_delay_grows_with_each_attempt_unless_one_is_given(
    cluster: ScriptedCluster, client: Client, shard: Shard
) -> None:
    async with client.queue_consumer(
        "jobs", subscription="q", start=EARLIEST, redelivery=Backoff(10, 1000), prefetch=1
    ) as queue:
        for _ in range(3):
            message = await queue.receive(5)
            await queue.nack(message)
        await queue.nack(await queue.receive(5), delay=timedelta(hours=1))
        await queue.nack(await queue.receive(5), delay=0)
    # What is left of each delay when it is sent: a busy machine takes something off.
    assert [round(nack.delay_ms / 10_000) for nack in cluster.nacks[:5]] == [1, 2, 4, 360, 0]
    assert message.redelivery_count == 2


async def test_nacks_without_an_answer_are_named_in_the_next_opening(
    cluster: ScriptedCluster, client: Client, shard: Shard
) -> None:
    fates = [Fate.CUT]
    cluster.on_nack = lambda: fates.pop() if fates else Fate.STORE
    async with client.queue_consumer("jobs", subscription="q", start=EARLIEST) as queue:
        messages = [await queue.receive(5) for _ in range(3)]
        await queue.nack(messages[1], delay=60)
        opening = cluster.consumer_opens[-1]
        assert [[(r.start, r.end) for r in given.ranges] for given in opening.nacked] == [[(1, 2)]]
        assert 50_000 < opening.nacked[0].delay_ms <= 60_000
        assert (await queue.receive(5)).id == messages[1].id


async def test_a_delay_survives_a_connection_that_breaks_at_the_close(
    cluster: ScriptedCluster, client: Client, shard: Shard
) -> None:
    fates = [Fate.CUT]
    cluster.on_nack = lambda: fates.pop() if fates else Fate.STORE
    async with client.queue_consumer("jobs", subscription="q", start=EARLIEST) as queue:
        queue.nack(await queue.receive(5), delay=3600)
    (given,) = (given for opening in cluster.consumer_opens for given in opening.nacked if not given.uncounted)
    assert [(r.start, r.end) for r in given.ranges] == [(0, 1)]


async def test_with_key_order_buffered_messages_do_not_pass_a_failed_one(
    cluster: ScriptedCluster, client: Client, shard: Shard
) -> None:
    done: list[bytes] = []
    async with client.queue_consumer(
        "jobs", subscription="q", key_ordered=True, start=EARLIEST, redelivery=Backoff(0.1)
    ) as queue:
        while len(done) < 3:
            message = await queue.receive(5)
            if message.payload == b"0" and not message.redelivery_count:
                queue.nack(message)
                continue
            assert message.redelivery_count == (message.payload == b"0"), "what nobody tried does not count"
            done.append(message.payload)
    assert done == [b"0", b"1", b"2"]


async def test_with_key_order_a_copy_without_a_key_can_be_given_back(cluster: ScriptedCluster, client: Client) -> None:
    cluster.create("jobs")
    async with client.queue_consumer(
        "jobs", subscription="q", key_ordered=True, start=EARLIEST, redelivery=Backoff(0.1)
    ) as queue:
        async with client.producer("jobs") as producer:
            await producer.send(b"x")
        queue.nack((await queue.receive(5)).copy())
        again = (await queue.receive(5)).copy()
        with pytest.raises(KeyboardInterrupt):
            async with again:
                raise KeyboardInterrupt
        assert (await queue.receive(5)).redelivery_count == 1


async def test_what_was_only_buffered_does_not_count_at_a_close(client: Client, shard: Shard) -> None:
    async with client.queue_consumer("jobs", subscription="q", start=EARLIEST) as queue:
        await queue.receive(5)
    assert {offset for offset, count in shard.subscriptions["q"].counts.items() if count} == {0}


async def test_what_was_only_buffered_does_not_count_after_a_failure(cluster: ScriptedCluster, client: Client) -> None:
    """Else messages of other shards would become dead letters, though no user ever got them."""
    shards = list(cluster.create("jobs", shards=2).shards.values())
    async with client.producer("jobs") as producer:
        has_messages = (await producer.send(b"x")).shard
    other, full = sorted(shards, key=lambda shard: shard.shard_id == has_messages)
    queue = await client.queue_consumer("jobs", subscription="q", start=EARLIEST).__aenter__()
    core = queue._core
    while not core.receive_queue:
        await core.change()
    (session,) = other.subscriptions["q"].sessions
    refusal = broker_pb2.ConsumerError(handle=session.handle, error=error("NOT_AUTHORIZED"))
    session.stream.send(broker_pb2.ConsumeResponse(errors=[refusal]))
    while core.failure is None:
        await core.change()
    with pytest.raises(NotAuthorized):
        await queue.close()
    assert not any(full.subscriptions["q"].counts.values())


@pytest.mark.parametrize("ack_timeout", [None, 0.01])
async def test_without_the_feature_a_message_that_was_given_back_is_not_acknowledged(
    cluster: ScriptedCluster, client: Client, ack_timeout: float | None
) -> None:
    """The client keeps it for its delay. Meanwhile its time ends, and then the block in which it was given back."""
    (shard,) = cluster.create("jobs").shards.values()
    async with client.queue_consumer(
        "jobs", subscription="q", start=EARLIEST, redelivery=Backoff(0.1, 1), ack_timeout=ack_timeout
    ) as queue:
        async with client.producer("jobs") as producer:
            await producer.send(b"x")
        async with await queue.receive(5) as message:
            queue.nack(message)
            await asyncio.sleep(2 * (ack_timeout or 0))
        queue.nack(message)
        assert (await queue.receive(5)).redelivery_count == 1
        assert not shard.subscriptions["q"].acked


@pytest.mark.parametrize(
    ("header", "seconds"),
    [("2", 2), ("0", 0), (" 1.5 ", 1.5), ("Thu, 01 Jan 1970 00:02:00 GMT", 20), ("Thu, 01 Jan 1970 00:00:01 GMT", 0)],
)
def test_a_delay_can_be_the_value_of_a_retry_after_header(header, seconds):
    assert delay_in_s(header, lambda: 100.0) == seconds


def test_other_durations_name_the_missing_unit():
    with pytest.raises(InvalidArgument, match="needs a unit"):
        Backoff("2")
