"""Requests need only the permissions on their topic, and replies are private in every protocol."""

import asyncio
from datetime import UTC, datetime

import pytest

from magnetar.client import LATEST, NotAuthorized, OperationRefused, TopicNotFound
from magnetar.kafka.protocol.apis import ApiKey
from magnetar.pulsar.protocol.errors import ErrorCode
from magnetar.wire.names import principal_digest, replies_of
from testing.broker_fixtures import cluster
from testing.kafka_acls import topic_requests
from testing.pulsar import Refused
from testing.shared_broker import shared

__all__ = ["cluster", "shared"]

JOBS = "public/default/jobs"
OF_ANN = replies_of(JOBS, principal_digest("token:ann"))


async def holder(shared, name, topics, actions, **options):
    await shared.admin.access.grant(f"token:{name}", topics, actions, **options)
    return await shared.native(await shared.token(name))


async def read(client, topic):
    async with client.reader(topic, stop=LATEST) as reader:
        return [message.payload async for message in reader]


async def test_only_the_caller_reads_its_replies(shared):
    await shared.admin.topics.create(JOBS)
    await shared.admin.access.group_acls("required")
    ann, bob = [await holder(shared, name, JOBS, "produce") for name in ("ann", "bob")]
    worker = await holder(shared, "worker", JOBS, "consume", subscriptions="workers")
    team = await holder(shared, "team", "public/default/*", ["produce", "consume"])
    async with worker.queue_consumer(JOBS, subscription="workers") as queue:
        for caller, word in ((ann, b"ann"), (bob, b"bob")):
            waiting = asyncio.create_task(caller.request(JOBS, word))
            async with await queue.receive(20) as message:
                await message.areply(b"for " + message.payload)
            assert await waiting == b"for " + word
    assert await read(ann, OF_ANN) == [b"for ann"]
    for other in (bob, worker, team, shared.root):
        with pytest.raises(NotAuthorized):
            await read(other, OF_ANN)
    for anyone in (team, shared.root):
        with pytest.raises(NotAuthorized, match="only the principal that has sent the requests"):
            await anyone.admin.subscriptions.create(OF_ANN, "copy")
    with pytest.raises(Refused) as refused:
        await (await shared.pulsar(await shared.token("team"))).ask(
            "subscribe", topic=OF_ANN.rpartition("/")[2], subscription="s", type=1, durable=False
        )
    assert refused.value.code == ErrorCode.NOT_AUTHORIZED
    with pytest.raises(NotAuthorized):
        async with bob.producer(OF_ANN) as producer:
            await producer.send(b"forged")
    with pytest.raises(OperationRefused, match="reserved"):
        await worker.producer(replies_of(JOBS, "0" * 32)).__aenter__()
    await shared.admin.topics.delete(OF_ANN)


async def replied_to_ann(shared):
    """Returns the client of a caller whose reply topic has one reply."""
    await shared.admin.topics.create(JOBS)
    ann = await holder(shared, "ann", JOBS, "produce")
    async with shared.root.queue_consumer(JOBS, subscription="workers") as queue:
        waiting = asyncio.create_task(ann.request(JOBS, b"job"))
        async with await queue.receive(20) as message:
            await message.areply(b"secret")
        assert await waiting == b"secret"
    return ann


async def test_an_administrator_cannot_restore_replies_under_another_name(shared, tmp_path):
    await replied_to_ann(shared)
    team, now = await holder(shared, "team", "public/default/*", "admin"), datetime.now(UTC)
    own = replies_of(JOBS, principal_digest("token:team"))
    for source, name in ((OF_ANN, "copy"), (OF_ANN, own), (JOBS, own)):
        with pytest.raises(OperationRefused, match="keeps its replies private"):
            await team.admin.topics.restore(source, now, as_topic=name)
    with pytest.raises(OperationRefused, match="keeps its replies private"):
        await shared.admin.tier.restore(tmp_path, OF_ANN, as_topic="copy")


async def test_an_administrator_sees_no_reply_through_kafka_or_an_admin_call(shared):
    ann = await replied_to_ann(shared)
    async with ann.reader(OF_ANN) as reader:
        reply = await reader.receive(20)
    await shared.admin.access.grant("token:team", "public/default/*", "admin")
    token = await shared.token("team")
    team, kafka = await shared.native(token), await shared.kafka(token)
    for topic, allowed in ((JOBS, {"FETCH"}), (OF_ANN, set())):
        assert await kafka.allowed({ApiKey.FETCH: topic_requests(topic.rpartition("/")[2])[ApiKey.FETCH]}) == allowed
    with pytest.raises(NotAuthorized):
        await team.admin.subscriptions.peek(OF_ANN, "workers")
    with pytest.raises(NotAuthorized):
        await team.reader(OF_ANN, key=reply.key).__aenter__()
    with pytest.raises(TopicNotFound):
        await team.admin.subscriptions.locate(reply.id)


async def test_a_caller_without_the_permission_learns_the_command_before_a_job_is_sent(shared):
    await shared.admin.topics.create(JOBS)
    callers = {
        "none": await shared.native(await shared.token("none")),
        "elsewhere": await holder(shared, "elsewhere", "orders", "produce"),
        "reader": await holder(shared, "reader", JOBS, "consume"),
    }
    for name, caller in callers.items():
        with pytest.raises(NotAuthorized, match=f"not sent.*`magnetar access grant token:{name} produce {JOBS}`"):
            await caller.request("jobs", b"a")
    assert await read(shared.root, JOBS) == []
    await shared.admin.access.grant("token:none", JOBS, "produce")
    waiting = asyncio.create_task(callers["none"].request("jobs", b"a"))
    async with shared.root.stream_consumer(JOBS, subscription="workers") as stream:
        await (await stream.receive(20)).areply(b"b")
    assert await waiting == b"b"
