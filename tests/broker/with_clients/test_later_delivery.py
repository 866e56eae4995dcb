"""Cancelled and postponed messages, the id that a message keeps in its copies, and the test utilities that wait."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from magnetar.broker.broker import Broker
from magnetar.client import EARLIEST, LATEST, Backoff, Client, DeadLetter, InvalidArgument, Message, connect, sync
from magnetar.client._producer.validation import MESSAGE_BYTES_MAX
from magnetar.client.testing import deliver_scheduled, wait_until_empty
from magnetar.wire.original_id import ORIGINAL_ID
from testing.broker_world import PATIENCE_S

QUEUE = {"subscription": "q", "start": EARLIEST}


@pytest.fixture
async def client(broker: Broker) -> AsyncIterator[Client]:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        yield client


async def stored(client: Client) -> list[Message]:
    async with client.reader("jobs", stop=LATEST) as reader:
        return [message async for message in reader]


# --- cancelling ---


async def test_only_a_waiting_message_is_cancelled(client: Client) -> None:
    async with client.producer("jobs") as producer, client.producer("jobs") as other:
        plain = await producer.send(b"plain")
        assert not await producer.cancel(plain)  # The topic has no schedule yet.
        first, second, _ = [await producer.send(text, deliver_after="1h") for text in (b"first", b"second", b"kept")]
        results = [await other.cancel(id) for id in (first, str(second), first, plain)]
    assert results == [True, True, False, False]
    assert await deliver_scheduled(client, "jobs") == 1
    assert [message.payload for message in await stored(client)] == [b"plain", b"kept"]


@pytest.mark.slow
async def test_an_id_of_another_topic_or_of_a_deleted_schedule_cancels_nothing(client: Client) -> None:
    async with client.producer("jobs") as producer, client.producer("mails") as mails:
        await producer.send(b"job", deliver_after="1h")
        mail = await mails.send(b"mail", deliver_after="1h")
        assert not await producer.cancel(mail)
        for id in ("nonsense", None):
            with pytest.raises(InvalidArgument):
                await producer.cancel(id)
        assert await mails.cancel(mail)
        await client.admin.topics.delete("mails.later")
        await mails.send(b"in a new schedule", deliver_after="1h")
        assert not await mails.cancel(mail)


# --- the original id ---


@pytest.mark.slow
async def test_a_message_keeps_its_original_id_through_a_schedule_and_two_redrives(client: Client) -> None:
    async with client.producer("jobs") as producer:
        sent = await producer.send(b"job", properties={"a": "1"}, deliver_after=0.5)
    seen = []
    async with client.queue_consumer("jobs", **QUEUE, dead_letter=DeadLetter()) as queue:
        for _ in range(2):
            seen.append(message := await queue.receive(PATIENCE_S))
            await queue.dead_letter(message.copy())
            await client.admin.topics.redrive("jobs.q.dead")
        seen.append(await queue.receive(PATIENCE_S))
    assert [message.properties for message in seen] == [{"a": "1"}] * 3
    async with client.reader("jobs.q.dead") as reader:
        seen.append(await reader.receive(PATIENCE_S))
    assert {message.original_id for message in seen} == {sent}
    assert len({sent, *(message.id for message in seen)}) == 5


async def test_results_to_which_a_program_forwarded_all_properties_have_their_own_ids(client: Client) -> None:
    """Kafka clients and older Python clients see the property of their input, and may copy it."""
    forwarded = {ORIGINAL_ID: "1:1@public/default/input"}
    async with client.producer("jobs") as producer:
        ids = [await producer.send(b"", properties=forwarded, deliver_after=delay) for delay in (None, None, 0.2)]
    async with client.reader("jobs") as reader:
        assert [(await reader.receive(PATIENCE_S)).original_id for _ in ids] == ids


@pytest.mark.slow
async def test_a_message_without_room_for_the_id_is_still_delivered(client: Client) -> None:
    padding = {"p": "x" * (MESSAGE_BYTES_MAX - (4 << 20) - 50)}
    async with client.producer("jobs") as producer, client.reader("jobs") as reader:
        await producer.send(bytes(4 << 20), properties=padding, deliver_after=0.3)
        assert (await reader.receive(PATIENCE_S)).properties == padding


# --- postponing ---


async def test_a_postponed_message_uses_up_no_attempt(client: Client) -> None:
    async with client.producer("jobs") as producer:
        sent = await producer.send(b"job")
    async with client.queue_consumer("jobs", **QUEUE, dead_letter=DeadLetter(after=1)) as queue:
        for delay in (0.01, 0, 0.01):
            await queue.postpone(await queue.receive(PATIENCE_S), delay)
        message = await queue.receive(PATIENCE_S)
        assert (message.id, message.redelivery_count) == (sent, 0)
        queue.postpone(message, "1h")  # Closing the consumer waits until the delay is stored.
    [waiting] = await client.admin.subscriptions.peek("jobs", "q")
    assert (waiting.state, waiting.message.redelivery_count) == ("delayed", 0)


@pytest.mark.slow
@pytest.mark.parametrize("delay", [0, 0.05])
async def test_later_messages_of_its_key_wait_for_a_message_that_a_handler_postponed(
    client: Client, delay: float
) -> None:
    async with client.producer("jobs") as producer:
        await producer.send_many([b"%d" % number for number in range(20)], ["k"] * 20)
    done, postponed = [], set()

    async def handle(message: Message) -> None:
        number = int(message.payload)
        if number % 7 == 0 and number not in postponed:
            postponed.add(number)
            queue.postpone(message, delay)
        else:
            done.append((number, message.redelivery_count))

    async with client.queue_consumer("jobs", **QUEUE, key_ordered=True) as queue:
        worker = asyncio.create_task(queue.run(handle, stop_on=()))
        await wait_until_empty(client, "jobs", "q", timeout=PATIENCE_S)
        queue.stop()
        await worker
    assert done == [(number, 0) for number in range(20)]


# --- waiting in tests ---


@pytest.mark.slow
async def test_the_wait_covers_retries_follow_ups_and_scheduled_messages(client: Client) -> None:
    await client.admin.topics.create("jobs", shards=4)
    done = []

    async def handle(message: Message) -> None:
        number = int(message.payload)
        if number == 2 and not message.redelivery_count:
            raise ConnectionError
        if number < 8:
            await producer.send(b"%d" % (number + 1), key=str(number), deliver_after=0.3 if number == 5 else None)
        done.append(number)

    async with client.producer("jobs") as producer:
        await producer.send(b"0")
        waiting = asyncio.create_task(wait_until_empty(client, "jobs", "q", scheduled=True, timeout=PATIENCE_S))
        async with client.queue_consumer("jobs", **QUEUE, redelivery=Backoff(0.1, 0.1)) as queue:
            worker = asyncio.create_task(queue.run(handle, stop_on=()))
            await waiting
            assert sorted(done) == list(range(9))
            queue.stop()
            await worker


async def test_a_wait_that_expires_says_why(client: Client) -> None:
    with pytest.raises(TimeoutError, match="does not exist"):
        await wait_until_empty(client, "jobs", "q", timeout=0.01)
    async with client.producer("jobs") as producer:
        await client.admin.subscriptions.create("jobs", "q")
        await producer.send(b"later", deliver_after="1h")
        await wait_until_empty(client, "jobs", "q")
        with pytest.raises(TimeoutError, match="scheduled messages is 1"):
            await wait_until_empty(client, "jobs", "q", scheduled=True, timeout=0.01)
        await producer.send(b"now")
        with pytest.raises(TimeoutError, match=r"backlog is 1; .*consumer"):
            await wait_until_empty(client, "jobs", "q", timeout=0.01)


@pytest.mark.slow
async def test_the_blocking_client_can_do_all_of_this(broker: Broker) -> None:
    def program() -> None:
        with sync.connect(broker.address, timeout=PATIENCE_S) as client, client.producer("jobs") as producer:
            assert deliver_scheduled(client, "jobs") == 0
            ids = [producer.send(b"", key="k", properties={"a": "1"}, deliver_after=d) for d in ("3h", "2h", "1h")]
            assert producer.cancel(ids[1])
            assert deliver_scheduled(client, "jobs") == 2
            with client.queue_consumer("jobs", **QUEUE, key_ordered=True) as queue:
                queue.postpone(queue.receive(PATIENCE_S), 0.01).result()
                for id in (ids[2], ids[0]):
                    with queue.receive(PATIENCE_S) as message:
                        assert (message.original_id, message.key, message.properties) == (id, "k", {"a": "1"})
                wait_until_empty(client, "jobs", "q", scheduled=True, timeout=PATIENCE_S)

    await asyncio.to_thread(program)
