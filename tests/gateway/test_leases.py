"""Leases, receipts and key order in the situations that the histories of `test_queue_contract.py` do not reach."""

import asyncio
import pickle

import pytest
from gateway.test_grpc import Request, finish, received

from magnetar.api.v1 import gateway_pb2 as pb
from magnetar.client import EARLIEST, Backoff, ConsumerBusy, DeadLetter, InvalidArgument, MessageId
from magnetar.client.consumer import core_of
from magnetar.gateway.core import leased_queue
from magnetar.gateway.core.receipts import Subscription, _with_checksum, parse_receipts
from magnetar.shard.dispatch import key_ordered, leases
from testing.broker_fixtures import cluster  # noqa: F401
from testing.gateway_world import PATIENCE_S, numbers_in, ok, refusal
from testing.queue_site import TOPIC, WORK, site_on, until
from testing.steady_clock import steady_clock  # noqa: F401

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("steady_clock")]


@pytest.fixture
async def site(cluster):  # noqa: F811
    async with site_on(cluster) as site:
        yield site


def worker(site, **options):
    return site.client.queue_consumer(TOPIC, subscription=WORK, start=EARLIEST, **options)


def shard_of(site):
    return next(shard for shard in site.cluster.brokers[0].served if shard.topic.endswith(f"/{TOPIC}"))


async def until_true(condition):
    async def check():
        return condition()

    await until(check)


async def pulled(gateway, count, **query):
    messages = []
    while len(messages) < count:
        messages += await gateway.pull(max_messages=count - len(messages), **query)
    return messages


# --- an acknowledgement names a delivery ---


@pytest.mark.parametrize(
    "form",
    [
        lambda one: one.id,
        lambda one: pickle.loads(pickle.dumps(one.id)),
        lambda one: pickle.loads(pickle.dumps(one)).id,
        lambda one: MessageId.parse(one.id.receipt),
    ],
    ids=["id", "pickled id", "pickled message", "receipt"],
)
async def test_an_id_from_before_a_seek_does_not_acknowledge_the_replay(site, form):
    await site.publish(0, 1)
    async with site.client.stream_consumer(TOPIC, subscription=WORK, start=EARLIEST) as consumer:
        _, old = [form(await consumer.receive()) for _ in range(2)]
        await site.subscriptions.seek(TOPIC, WORK, EARLIEST)
        _, new = [form(await consumer.receive()) for _ in range(2)]
        assert {old, new} == {MessageId.parse(str(old))}
        await consumer.ack(old)
        assert await site.backlog() == 2
        await consumer.ack(new)
        assert await site.backlog() == 0


async def test_a_position_that_names_two_deliveries_is_refused(site):
    await site.publish(0, 1)
    async with site.client.stream_consumer(TOPIC, subscription=WORK, start=EARLIEST) as consumer:
        await consumer.receive()
        await consumer.receive()
        await consumer.seek(EARLIEST)
        await site.publish(2)
        ids = [(await consumer.receive()).id for _ in range(3)]
        for id in ids[:2]:
            with pytest.raises(InvalidArgument, match=r"message\.id\.receipt"):
                consumer.ack(str(id))
        assert await site.backlog() == 3
        await consumer.ack(ids[0].receipt)
        await consumer.ack(str(ids[2]))
    assert await site.backlog() == 0


async def test_a_stream_reports_outdated_receipts_as_expired_and_continues(site):
    await site.publish(0, 1)
    call = await site.gateways[0].subscribe(type=pb.SUBSCRIPTION_TYPE_STREAM)
    _, old = await received(call, 2)
    await site.subscriptions.seek(TOPIC, WORK, EARLIEST)
    _, new = await received(call, 2)
    standby = await site.gateways[1].subscribe(type=pb.SUBSCRIPTION_TYPE_STREAM)
    released = _with_checksum(f"public/default/{TOPIC}", WORK, "1.0.0")  # From an older gateway.
    for one, receipt in ((call, old.receipt), (call, released), (standby, new.receipt)):
        await one.write(Request(ack={"receipts": [receipt]}))
        assert await one.read() == pb.SubscribeResponse(expired=[receipt])
    assert await site.backlog() == 2
    await call.write(Request(ack={"receipts": [new.receipt]}))
    assert await call.read() == pb.SubscribeResponse(acknowledged=[new.receipt])


async def test_a_receipt_neither_creates_its_subscription_again_nor_applies_to_a_new_one(site):
    await site.publish(0)
    [message] = await site.gateways[0].pull()
    await site.subscriptions.delete(TOPIC, WORK)
    for gateway in site.gateways:
        assert refusal(await gateway.on_queue("ack", message)) == (404, "subscription_not_found")
    await site.subscriptions.create(TOPIC, WORK, start=EARLIEST)
    assert refusal(await site.gateways[1].on_queue("ack", message)) == (409, "not_held")
    assert await site.backlog() == 1


async def test_a_receipt_does_not_acknowledge_a_message_that_was_never_delivered(site):
    """In an earlier copy of a data directory, the offset of an earlier receipt belongs to such a message."""
    await site.publish(0, 1)
    [message] = await site.gateways[0].pull()
    subscription = Subscription("", f"public/default/{TOPIC}", WORK)
    [receipt], _ = parse_receipts([message["receipt"]], subscription)
    earlier = {"receipt": receipt._replace(offset=1).text(subscription)}
    assert refusal(await site.gateways[0].on_queue("ack", earlier)) == (409, "not_held")
    assert await site.backlog() == 2


# --- leases ---


async def test_a_call_continues_when_its_message_is_acknowledged_at_another_gateway(site):
    await site.publish(0, 1)
    call = await site.gateways[0].subscribe(max_in_flight=1, visibility_timeout_seconds=3600)
    [first] = await received(call, 1)
    following = asyncio.create_task(received(call, 1))
    assert not (await asyncio.wait([following], timeout=1.5))[0]
    ok(await site.gateways[1].on_queue("ack", {"receipt": first.receipt}))
    assert numbers_in(await asyncio.wait_for(following, PATIENCE_S)) == [1]


async def test_a_lease_and_its_key_order_outlast_a_split_and_all_servers(site):
    await site.publish(0, key="ann")
    [first] = await site.gateways[0].pull(key_ordered=True, max_deliveries=1)
    await site.client.admin.topics.split(TOPIC)
    await site.publish(1, key="ann")
    await site.restart_gateways()
    await site.restart_broker(kill=True)
    await site.publish(2, key="bob")
    one, other = site.gateways
    assert numbers_in(await one.pull(max_messages=3, max_deliveries=1)) == [2]
    ok(await other.on_queue("extend", first, visibility_timeout=86_400))
    assert await other.pull(wait=0) == []
    ok(await one.on_queue("ack", first))
    assert numbers_in(await other.pull()) == [1]
    assert await site.dead_letters() == []


async def test_leases_are_shown_and_limited_but_nacked_messages_do_not_count(site, monkeypatch):
    monkeypatch.setattr(leases, "LEASES_MAX", 2)
    await site.publish(0, 1, 2)
    gateway = site.gateways[0]
    first, _ = await pulled(gateway, 2)
    response = await gateway.on_queue("pull", wait=50)
    assert (*refusal(response), "limit=`2`" in response.text) == (429, "overloaded", True)
    await asyncio.sleep(2 * leased_queue.IDLE_AFTER_S)  # The timer that ends the offers runs first.
    await until_true(lambda: not shard_of(site).subscriptions[WORK].facts().unacked_messages)
    description = await site.subscriptions.describe(TOPIC, WORK)
    assert (description.shards[0].unacked_messages, shard_of(site).delayed_messages) == (2, 0)
    assert any("a gateway handed out 2 messages" in line for line in description.waiting_for)
    assert [one.state for one in await site.subscriptions.peek(TOPIC, WORK)][:2] == ["pending"] * 2
    call = await gateway.subscribe()
    ok(await gateway.on_queue("nack", first, delay=3600))
    assert [(one.payload, one.redelivery_count) for one in await received(call, 1)] == [(b'{"n": 2}', 0)]


@pytest.mark.parametrize("is_open", [True, False])
async def test_the_ttl_spares_a_leased_message(site, is_open):
    await site.publish(0, 1)
    await site.gateways[0].pull()
    await site.restart_gateways()
    if not is_open:
        await site.restart_broker(kill=False)
        await site.publish(2)
    shard = shard_of(site)
    shard.expiry.pass_below(shard.log.end_offset, shard.log.keeping, spares_pending=True)
    assert (await site.backlog(), shard.log.cursors[WORK].floor) == (1, 0)


async def test_occasional_pulls_do_not_starve_a_shard(site, monkeypatch):
    monkeypatch.setattr(leased_queue, "PASSED_OVER_S", 5.0)
    await site.client.admin.topics.split(TOPIC)
    for number in range(16):
        await site.publish(number, key=str(number))
    messages = []
    for _ in range(6):
        messages += await site.gateways[0].pull()
        await asyncio.sleep(2 * leased_queue.IDLE_AFTER_S)
    assert len({MessageId.parse(message["id"]).shard for message in messages}) == 2
    assert max(numbers_in(messages)) < 8


# --- attempts ---


async def test_a_failed_last_attempt_becomes_a_dead_letter_without_another_pull(site):
    await site.publish(0, 1, 2)
    holder, other = site.gateways
    done, nacked = await pulled(holder, 2, max_deliveries=1)
    await holder.pull(max_deliveries=1, visibility_timeout=0.1)
    await until(site.dead_letters)
    ok(await other.on_queue("ack", done))
    ok(await other.on_queue("nack", nacked, delay=3600))
    await until_true(lambda: shard_of(site).log.cursors[WORK].floor == 3)
    first, second = letters = await site.dead_letters()
    assert numbers_in(letters) == [2, 1]
    assert "visibility timeout" in first.properties["dead-letter.reason"]
    assert "nacked" in second.properties["dead-letter.reason"]
    assert [letter.properties["dead-letter.deliveries"] for letter in letters] == ["1", "1"]
    assert await holder.metric("expired_deliveries_total") == 1


async def test_a_leased_message_that_never_reached_its_caller_uses_no_attempt(site, monkeypatch):
    monkeypatch.setattr(leased_queue, "LINGER_S", PATIENCE_S)
    await site.publish(0)
    waiting_for_more = asyncio.create_task(site.gateways[0].pull(max_messages=2, max_deliveries=1))
    await until_true(lambda: shard_of(site).leased_messages)
    waiting_for_more.cancel()
    assert [one["redelivery_count"] for one in await site.gateways[1].pull(max_deliveries=1)] == [0]


async def test_a_message_that_a_caller_drops_with_its_stopped_gateway_uses_no_attempt(site):
    await site.publish(0)
    await received(await site.gateways[0].subscribe(visibility_timeout_seconds=3, max_deliveries=1), 1)
    await site.restart_gateways()
    assert [one["redelivery_count"] for one in await site.gateways[1].pull(max_deliveries=1, wait=20)] == [0]


async def test_messages_that_wait_in_the_buffer_of_a_call_do_not_time_out(site):
    await site.publish(*range(25))
    call = await site.gateways[0].subscribe(visibility_timeout_seconds=2, max_deliveries=1)
    for message in await received(call, 25):
        await asyncio.sleep(0.2)  # All jobs together take longer than the timeout and the grace period of the lease.
        await call.write(Request(ack={"receipts": [message.receipt]}))
        assert await call.read() == pb.SubscribeResponse(acknowledged=[message.receipt])
    assert await site.dead_letters() == []


async def test_a_caller_that_hangs_makes_one_dead_letter_and_is_still_offered_all_messages(site):
    await site.publish(*range(4))
    call = await site.gateways[0].subscribe(max_in_flight=1, visibility_timeout_seconds=0.1, max_deliveries=1)
    while numbers_in(await received(call, 1)) != [3]:
        pass
    assert len(await until(site.dead_letters)) == 1


async def test_the_messages_of_a_new_call_lose_no_attempts_while_the_caller_works_on_an_earlier_one(site):
    await site.publish(0, 1)
    done, running = await pulled(site.gateways[0], 2, visibility_timeout=3600)
    ok(await site.gateways[0].on_queue("ack", done))
    call = await site.gateways[1].subscribe(visibility_timeout_seconds=0.1, max_deliveries=1)
    receipts = [done["receipt"], running["receipt"]]  # Only a receipt without effect gets a response.
    await call.write(Request(extend={"receipts": receipts, "visibility_timeout_seconds": 3600}))
    assert await call.read() == pb.SubscribeResponse(expired=receipts[:1])
    await site.publish(2)
    assert numbers_in(await asyncio.wait_for(received(call, 2), PATIENCE_S)) == [2, 2]
    assert await site.dead_letters() == []


async def test_a_heartbeat_uses_up_no_attempt_of_a_message_that_its_caller_leaves(site):
    await site.publish(0, 1)
    call = await site.gateways[0].subscribe(max_deliveries=1, visibility_timeout_seconds=600)
    done, buffered = await received(call, 2)
    await call.write(Request(extend={"receipts": [buffered.receipt], "visibility_timeout_seconds": 3600}))
    await call.write(Request(ack={"receipts": [done.receipt]}))
    await finish(call)
    async with worker(site) as queue:
        again = await queue.receive(PATIENCE_S)
        assert (again.redelivery_count, again.batch.failed_attempts(again.index)) == (1, 0)


async def test_only_the_message_that_crashes_its_caller_becomes_a_dead_letter(site):
    await site.publish(*range(6))
    done, crashes = set(), 0
    call = await site.gateways[0].subscribe(max_deliveries=1, visibility_timeout_seconds=600)
    while len(done) < 5:
        for message in await received(call, 1):
            if numbers_in([message]) == [2]:
                await until_true(lambda: shard_of(site).log.cursors[WORK].floor == 2)
                call.cancel()
                # The old call could otherwise keep this message until the new one has finished all others.
                await site.gateways[0].until_in_use("streams", 0)
                crashes += 1
                assert crashes <= 3
                call = await site.gateways[0].subscribe(max_deliveries=1, visibility_timeout_seconds=600)
                break
            done.add(message.id)
            await call.write(Request(ack={"receipts": [message.receipt]}))
    assert numbers_in(await until(site.dead_letters)) == [2]
    await finish(call)


async def test_a_message_in_the_buffer_of_a_lost_consumer_keeps_all_its_attempts(site):
    await site.publish(0)
    async with worker(site, prefetch=10) as lost:
        await until_true(lambda: core_of(lost).receive_queue)
        [fetcher] = core_of(lost).all_fetchers
        fetcher._open_again("the connection breaks")
        fetcher.abandon()
    async with worker(site, dead_letter=DeadLetter(2), redelivery=Backoff(0, 0)) as queue:
        for earlier in (1, 2):
            message = await queue.receive(PATIENCE_S)
            assert message.redelivery_count == earlier
            await queue.nack(message)
        assert numbers_in(await until(site.dead_letters)) == [0]


@pytest.mark.parametrize("by_gateway", [False, True])
async def test_a_late_acknowledgement_removes_the_message_from_a_consumers_buffer(site, by_gateway):
    await site.publish(0)
    late = await site.gateways[0].pull(visibility_timeout=0.1) if by_gateway else []
    async with worker(site, ack_timeout=0.1, prefetch=10, redelivery=Backoff(0.1)) as queue:
        late = late or [await queue.receive()]
        await until_true(lambda: core_of(queue).receive_queue)
        await (site.gateways[1].on_queue("ack", *late) if by_gateway else queue.ack(*late))
        await until_true(lambda: not core_of(queue).receive_queue)
        await site.publish(1)
        assert numbers_in([await queue.receive(PATIENCE_S)]) == [1]


async def test_a_ttl_that_would_drop_a_backlog_is_refused(site):
    gateway = site.gateways[0]
    await site.publish(0)
    await until(lambda: is_older(site, 1))
    assert refusal(await gateway.http.post(f"{gateway.path}/create", params={"ttl": 1})) == (409, "refused")
    ok(await gateway.http.post(f"{gateway.path}/create", params={"ttl": 3600}))


async def is_older(site, seconds):
    return (await site.subscriptions.describe(TOPIC, "keep")).oldest_age_s > seconds


async def test_an_event_stream_does_not_skip_deleted_messages(site):
    gateway = site.gateways[0]
    await site.client.admin.topics.policy(TOPIC, retention=0)
    await site.publish(0, 1)
    log = shard_of(site).log
    log.leave_bookies([name for ledger in log._shard.ledgers.values() for name in ledger.bookies()])
    await until_true(lambda: log.record.segments[0].messages == 2)
    await site.subscriptions.seek(TOPIC, "keep", "latest")

    async def is_trimmed():
        await log.trimmer.trim()
        return log.start_offset

    await until(is_trimmed)
    response = await gateway.http.get(f"{gateway.path}/events", headers={"last-event-id": f"p{log.shard_id}_1"})
    assert refusal(response) == (400, "invalid_argument")
    assert "start at the earliest message" in response.text


# --- key order ---


async def test_a_pull_inherits_key_order_and_does_not_keep_the_worker_out(site):
    await site.publish(0, 1, key="ann")
    async with worker(site, key_ordered=True):
        assert refusal(await site.gateways[0].on_queue("pull", key_ordered=False)) == (409, "wrong_subscription_type")
    assert (await site.subscriptions.describe(TOPIC, WORK)).key_ordered
    [first] = await site.gateways[0].pull(max_messages=2)
    async with worker(site, key_ordered=True) as queue:
        assert await queue.receive_batch(timeout=0.3) == []
        ok(await site.gateways[1].on_queue("ack", first))
        assert numbers_in([await queue.receive(PATIENCE_S)]) == [1]


async def test_a_worker_that_says_nothing_handles_each_key_in_order(site):
    await site.publish(*range(20), key="ann")
    async with worker(site, key_ordered=True):
        pass
    events = []

    async def handle(message):
        events.extend(numbers_in([message]))
        await asyncio.sleep(0.002)
        events.extend(numbers_in([message]))
        if len(events) == 40:
            queue.stop()

    async with worker(site, prefetch=100) as queue:
        await queue.run(handle, stop_on=())
    assert events == sorted(events)


async def test_the_order_changes_between_runs_and_leases_stay(site, monkeypatch):
    monkeypatch.setattr(key_ordered, "DELAYED_READ_MAX", 0)
    await site.publish(0, key="bob")
    await site.publish(1, 2, key="ann")
    delayed, leased = await pulled(site.gateways[0], 2)
    ok(await site.gateways[0].on_queue("nack", delayed, delay=3600))
    await until_true(lambda: shard_of(site).log.cursors[WORK].returned.count(1))
    await shard_of(site).subscriptions[WORK].flushed()
    async with worker(site, key_ordered=True) as queue:
        await queue.ack(message := await queue.receive(PATIENCE_S))
        assert (numbers_in([message]), await queue.receive_batch(timeout=0.3)) == ([0], [])
        with pytest.raises(ConsumerBusy):
            await worker(site, key_ordered=False).__aenter__()
    async with worker(site, key_ordered=False) as queue:
        assert numbers_in([await queue.receive(PATIENCE_S)]) == [2]
    assert not (await site.subscriptions.describe(TOPIC, WORK)).key_ordered
    ok(await site.gateways[0].on_queue("extend", leased))


async def test_messages_without_a_key_do_not_wait_for_each_other(site):
    await site.publish(*range(5))
    assert numbers_in(await pulled(site.gateways[0], 5, key_ordered=True)) == list(range(5))
