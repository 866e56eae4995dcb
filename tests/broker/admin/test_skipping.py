"""`client.admin.subscriptions.peek` and `skip` with real brokers."""

from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from magnetar.broker.admin import messages
from magnetar.broker.broker import Broker
from magnetar.client import EARLIEST, Client, InvalidArgument, MessageId, SubscriptionNotFound, connect
from magnetar.managed_log.cursors.schedule_outbox import OutgoingList
from testing.broker_world import PATIENCE_S, Cluster, eventually


@pytest.fixture
async def client(broker: Broker) -> AsyncIterator[Client]:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        yield client


async def publish(client: Client, *payloads: bytes, keys: list[str] | None = None) -> list[MessageId]:
    async with client.producer("mails") as producer:
        return [
            await producer.send(payload, key=None if keys is None else keys[number])
            for number, payload in enumerate(payloads)
        ]


async def states(client: Client, **what: Any) -> list[tuple[bytes, str]]:
    found = await client.admin.subscriptions.peek("mails", "mailer", **what)
    return [(one.message.payload, one.state) for one in found]


async def test_a_look_shows_where_each_message_is(client: Client) -> None:
    await publish(client, *(b"%d" % number for number in range(5)))
    async with client.queue_consumer("mails", subscription="mailer", start=EARLIEST, prefetch=3) as queue:
        first, second, third = [await queue.receive() for _ in range(3)]
        await queue.ack(second)
        await queue.nack(first, delay=3600)
        found = await client.admin.subscriptions.peek("mails", "mailer", count=2)
        assert [(one.message.payload, one.state) for one in found] == [(b"0", "delayed"), (b"2", "pending")]
        delayed, pending = found
        assert (delayed.consumer, delayed.message.redelivery_count) == (None, 1)
        assert delayed.due is not None
        assert delayed.due > datetime.now(UTC) + timedelta(minutes=59)
        assert pending.consumer
        assert pending.message.id == third.id
        assert await states(client, state="delayed") == [(b"0", "delayed")]
    assert await states(client, state="waiting") == [(b"2", "waiting"), (b"3", "waiting"), (b"4", "waiting")]
    with pytest.raises(InvalidArgument):
        await states(client, state="lost")
    with pytest.raises(SubscriptionNotFound):
        await client.admin.subscriptions.peek("mails", "nobody")


async def test_a_look_at_many_batches_takes_several_answers(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(messages, "PEEKED_BYTES_MAX", 1)
    await client.admin.topics.create("mails", shards=2)
    await client.admin.subscriptions.create("mails", "mailer", start=EARLIEST)
    payloads = [b"%d" % number for number in range(12)]
    sent = await publish(client, *payloads, keys=[f"k{number}" for number in range(12)])
    assert len({one.shard for one in sent}) == 2
    found = await client.admin.subscriptions.peek("mails", "mailer", count=11)
    assert [one.message.id for one in found] == sorted(sent, key=lambda one: (one.shard, one.offset))[:11]


async def test_skipped_messages_do_not_come_wherever_they_are(client: Client) -> None:
    sent = await publish(client, *(b"%d" % number for number in range(6)), keys=["a"] * 6)
    skip = client.admin.subscriptions.skip
    async with client.queue_consumer("mails", subscription="mailer", start=EARLIEST, key_ordered=True) as queue:
        message = await queue.receive()
        await queue.nack(message, delay=3600)
        assert await states(client, state="waiting") == [(b"%d" % number, "waiting") for number in range(1, 6)]
        assert await skip("mails", "mailer", id=sent[0], dry_run=True) == 1
        assert await skip("mails", "mailer", id=sent[0]) == 1
        assert await skip("mails", "mailer", id=sent[0]) == 0
        message = await queue.receive()
        assert message.payload == b"1", "nothing holds the key back any longer"
        assert await skip("mails", "mailer", id=message.id) == 1
        await queue.nack(message)  # It has no effect.
        assert (await queue.receive()).payload == b"2"
    assert await skip("mails", "mailer", count=3, dry_run=True) == 3
    assert await skip("mails", "mailer", count=3) == 3
    assert await states(client) == [(b"5", "waiting")]
    assert await skip("mails", "mailer", until=datetime.now(UTC) + timedelta(hours=1)) == 1
    assert await states(client) == []


@pytest.mark.parametrize("what", [{}, {"count": 1, "until": datetime.now(UTC)}, {"count": 0}, {"id": MessageId(99, 0)}])
async def test_a_skip_names_its_messages_in_one_way(client: Client, what: dict[str, Any]) -> None:
    await publish(client, b"1")
    await client.admin.subscriptions.create("mails", "mailer", start=EARLIEST)
    with pytest.raises(InvalidArgument):
        await client.admin.subscriptions.skip("mails", "mailer", **what)


async def test_a_stream_goes_on_behind_a_message_that_was_skipped(client: Client) -> None:
    sent = await publish(client, b"0", b"1", b"2")
    async with client.stream_consumer("mails", subscription="mailer", start=EARLIEST) as stream:
        await stream.receive()
        assert (await states(client))[0] == (b"0", "pending")
        with pytest.raises(InvalidArgument, match="it delivers in order"):
            await states(client, state="delayed")
    assert await client.admin.subscriptions.skip("mails", "mailer", id=sent[0]) == 1
    async with client.stream_consumer("mails", subscription="mailer") as stream:
        assert (await stream.receive()).payload == b"1"


async def test_what_a_schedule_begins_to_publish_while_others_are_skipped_is_not_skipped(
    client: Client, broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    [first, *_] = await publish(client, *(b"%d" % number for number in range(10)))
    await client.admin.subscriptions.create("mails", "mailer", start=EARLIEST)
    shard = await broker.shard("public/default/mails", first.shard)
    skip, log = shard.skip, shard.log

    async def skip_while_the_next_list_begins(name: str, start: int, end: int) -> int:
        skipped = await skip(name, start, end)
        await log.set_outgoing(name, (), OutgoingList(2, (7,)))
        return skipped

    await log.set_outgoing("mailer", (), OutgoingList(1, (3,)))
    monkeypatch.setattr(shard, "skip", skip_while_the_next_list_begins)
    assert await client.admin.subscriptions.skip("mails", "mailer", count=10) == 8
    assert await states(client) == [(b"3", "waiting"), (b"7", "waiting")]


async def test_messages_of_a_shard_that_was_split_and_moved_can_be_skipped(cluster: Cluster, client: Client) -> None:
    await publish(client, b"0", b"1", keys=["a", "b"])
    await client.admin.subscriptions.create("mails", "mailer", type="stream", start=EARLIEST)
    await client.admin.topics.split("mails")
    await publish(client, b"2", keys=["a"])
    other = await cluster.start_broker("broker1")
    await eventually(lambda: len(other.view.brokers()) == 2)
    await cluster.brokers.pop(0).stop()
    async with connect(other.address, timeout=PATIENCE_S) as client:
        assert await client.admin.subscriptions.skip("mails", "mailer", count=2) == 2
        async with client.stream_consumer("mails", subscription="mailer") as stream:
            assert (await stream.receive()).payload in (b"1", b"2")
