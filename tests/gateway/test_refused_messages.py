"""An error tells the truth about what was stored, in Python, over HTTP and over gRPC."""

import asyncio
import json
import random

import grpc
import pytest

from magnetar.api.v1 import gateway_pb2 as pb
from magnetar.client import LATEST, InvalidArgument, MessageTooLarge, PartlyStored, connect
from magnetar.client._producer.router import Router
from testing.broker_world import Cluster
from testing.gateway_world import JSONL

KEYS = [f"item-{n}" for n in range(20)]
ONE_MISSING = [*KEYS[:7], None, *KEYS[8:]]


@pytest.fixture
async def compacted(client, topic):
    await client.admin.topics.create(topic, shards=4)
    await client.admin.topics.policy(topic, cleanup="compact")
    return topic


@pytest.fixture(params=["python", "http", "grpc"])
def publish(request, client, gateway, compacted):
    """A function that publishes one message per key in one call, and returns the reported outcome of each."""

    async def in_python(keys, producer=None, sequence=None):
        try:
            async with client.producer(compacted, name=producer) as sender:
                return ["stored"] * len(await sender.send_many([b"x"] * len(keys), keys, sequence=sequence))
        except InvalidArgument:
            return ["refused"] * len(keys)
        except PartlyStored as error:
            return ["refused" if isinstance(own, InvalidArgument) else own or "stored" for own in error.errors]

    async def over_http(keys, **options):
        body = "\n".join(json.dumps({"key": key, "payload": "x", "event_time": "2026-01-01T00:00:00Z"}) for key in keys)
        response = await gateway.http.post(
            f"{gateway.path}/messages", content=body, params={"envelope": "true", **options},
            headers={"content-type": "application/jsonl"},
        )  # fmt: skip
        if response.status_code == 409:
            return response.json()["error"]["outcomes"]
        return [{200: "stored", 400: "refused"}[response.status_code]] * len(keys)

    async def over_grpc(keys, **options):
        messages = [{"key": key and key.encode(), "payload": b"x"} for key in keys]
        call = gateway.Publish(pb.PublishRequest(topic=compacted, messages=messages, **options))
        if (code := await call.code()) is not grpc.StatusCode.FAILED_PRECONDITION:
            return [{"OK": "stored", "INVALID_ARGUMENT": "refused"}[code.name]] * len(keys)
        trailers = await call.trailing_metadata()
        bits = {kind: int.from_bytes(trailers[f"magnetar-{kind}-bin"], "little") for kind in ("stored", "refused")}
        return [kind for n in range(len(keys)) for kind in bits if bits[kind] >> n & 1]

    return {"python": in_python, "http": over_http, "grpc": over_grpc}[request.param]


async def stored(client, topic):
    async with client.reader(topic, stop=LATEST) as reader:
        return [message async for message in reader]


async def stored_keys(client, topic):
    return sorted(message.key for message in await stored(client, topic))


@pytest.mark.parametrize("options", [{}, {"producer": "shop", "sequence": 1}], ids=["plain", "numbered"])
async def test_a_refused_call_stores_nothing_and_can_be_corrected(publish, client, topic, options):
    assert await publish(ONE_MISSING, **options) == ["refused"] * 20
    assert await stored_keys(client, topic) == []
    assert await publish(KEYS, **options) == ["stored"] * 20
    assert await stored_keys(client, topic) == sorted(KEYS)


async def test_with_outdated_rules_each_caller_learns_the_outcome_of_each_message(publish, client, topic, monkeypatch):
    monkeypatch.setattr(Router, "refusal", lambda *_: None)
    rng = random.Random(1)
    calls = [[f"{n}-{m}" if rng.random() < 0.8 else None for m in range(rng.choice((1, 3, 12)))] for n in range(30)]
    reported = await asyncio.gather(*map(publish, calls))
    assert reported == [["stored" if key else "refused" for key in keys] for keys in calls]
    assert await stored_keys(client, topic) == sorted(key for keys in calls for key in keys if key)


async def test_the_other_messages_of_a_batch_are_stored_once_and_in_order(client, compacted):
    async with client.producer(compacted) as producer:
        sends = [producer.send(b"%d" % n, key=f"k{n % 7}" if n % 10 else None) for n in range(200)]
        results = await asyncio.gather(*sends, return_exceptions=True)
    assert all(isinstance(result, InvalidArgument) for result in results[::10])
    found = sorted(await stored(client, compacted), key=lambda message: message.key)
    expected = sorted((f"k{n % 7}", n, results[n]) for n in range(200) if n % 10)
    assert [(one.key, int(one.payload), one.id) for one in found] == expected


async def test_a_refused_numbered_message_does_not_use_up_its_number(client, compacted):
    async with client.producer(compacted, name="shop") as producer:
        with pytest.raises(InvalidArgument, match="pass key="):
            producer.send_nowait(b"x", sequence=1)
        await producer.send(b"x", key="k", sequence=1)
    assert await stored_keys(client, compacted) == ["k"]


async def test_a_lower_size_limit_refuses_a_whole_call_and_no_small_message(tmp_path):
    async with Cluster(tmp_path) as cluster:
        for number in range(3):
            await cluster.start_bookie(f"bookie{number}")
        broker = await cluster.start_broker(max_message_bytes=10_000)
        async with connect(broker.address) as client, client.producer("t") as producer:
            with pytest.raises(MessageTooLarge):
                await producer.send_many([b"small", bytes(100_000)])
            await producer.send_many([bytes(1000)] * 50)
            assert [message.payload for message in await stored(client, "t")] == [bytes(1000)] * 50


@pytest.mark.slow
async def test_a_request_that_fails_in_one_shard_names_its_stored_messages(client, topic, start_gateway):
    await client.admin.topics.create(topic, shards=2)
    await client.admin.subscriptions.create(topic, "behind")
    await client.admin.topics.policy(topic, quota_bytes=2 << 20)
    filler = await start_gateway(timeout_s=2.0)
    while "quota_exceeded" not in (await filler.post(random.Random(1).randbytes(1 << 20), key="full")).text:
        pass
    gateway = await start_gateway(timeout_s=10.0)  # The other shard must confirm its messages within this time.
    body = "\n".join(json.dumps({"id": key}) for key in KEYS)
    error = (await gateway.post(body, JSONL, key_field="id")).json()["error"]
    found = await stored_keys(client, topic)
    assert error["code"] == "quota_exceeded"
    assert error["outcomes"] == ["stored" if key in found else "unknown" for key in KEYS]


async def test_a_message_that_its_topic_would_refuse_is_not_scheduled(client, compacted):
    async with client.producer(compacted) as producer:
        with pytest.raises(InvalidArgument, match="only messages with a key"):
            await producer.send(b"plain", deliver_after=3600)
        with pytest.raises(InvalidArgument, match="only messages with a key"):
            async with client.transaction() as transaction:
                transaction.send(producer, b"in a transaction", deliver_after=3600)
        await producer.send(b"keyed", key="ann", deliver_after=3600)
    assert [message.payload for message in await stored(client, f"{compacted}.later")] == [b"keyed"]


async def test_the_first_event_for_an_event_source_has_data(gateway):
    """The npm package `eventsource` does not resume from an event without data."""
    await gateway.publish(b"{}")
    async with gateway.events({"accept": "text/event-stream"}) as events:
        assert {"id", "event", "data"} <= (await anext(events)).keys()


async def test_the_first_line_with_data_is_a_message(gateway):
    await gateway.publish(b"2 tickets")
    url, headers = f"{gateway.path}/events?start=earliest", {"accept": "text/event-stream"}
    async with gateway.http.stream("GET", url, headers=headers) as response:
        async for line in response.aiter_lines():
            if line.startswith("data:"):
                break
    assert '"payload":"2 tickets"' in line
