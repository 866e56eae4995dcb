"""The HTTP API over real connections, in front of a standalone server."""

import asyncio
import json
import socket
from datetime import UTC, datetime
from urllib.parse import urlsplit

import pytest

from magnetar.client import EARLIEST, LATEST, TopicNotFound
from magnetar.gateway.settings import REQUEST_BYTES_MAX, Limits
from testing.gateway_world import JSONL, gateway_for, numbers_in, ok, refusal
from testing.ports import free_port

pytestmark = pytest.mark.process

TRACE = {"traceparent": "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01", "tracestate": "shop=1"}


async def stored(client, topic):
    async with client.reader(topic, start=EARLIEST, stop=LATEST) as reader:
        return [message async for message in reader]


async def backlog(client, topic):
    return len(await client.admin.subscriptions.peek(topic, "work"))


# --- publishing ---


async def test_the_python_client_reads_what_was_published(gateway, client, topic):
    query = {"key": "käse", "property": ["a=b=c", "empty="], "event_time": "2026-12-20T13:00:00+01:00"}
    ids = await gateway.publish(b"\xff\x00", TRACE, **query) + await gateway.publish(b"")
    first, second = await stored(client, topic)
    assert [str(first.id), str(second.id)] == ids
    assert (first.payload, first.key, first.properties) == (b"\xff\x00", "käse", {"a": "b=c", "empty": "", **TRACE})
    assert first.event_time == datetime(2026, 12, 20, 12, tzinfo=UTC)
    assert (second.payload, second.key, second.properties) == (b"", None, {})


async def test_messages_that_were_read_can_be_published_again_as_envelopes(gateway, client, topic):
    async with client.producer(topic) as producer:
        await producer.send(b"\xff", key=b"\xfe", properties={"traceparent": "own"}, event_time=datetime.now(UTC))
        await producer.send("line\nbreak\u2028".encode(), key="")
    page = await gateway.read()
    await gateway.publish("\n".join(map(json.dumps, page["messages"])), JSONL | TRACE, envelope=True)
    contents = [(one.payload, one.key, one.event_time, one.properties) for one in await stored(client, topic)]
    assert contents[2:] == [contents[0], (*contents[1][:3], TRACE)]


async def test_each_id_belongs_to_its_line(gateway, client, topic):
    await client.admin.topics.create(topic, shards=3)
    ids = await gateway.publish_numbers(range(50))
    assert {str(one.id): int(one.key) for one in await stored(client, topic)} == dict(zip(ids, range(50), strict=True))


@pytest.mark.parametrize("size_bytes", [6 << 20, REQUEST_BYTES_MAX + 1])
async def test_a_request_that_is_too_large_does_not_create_its_topic(gateway, client, topic, size_bytes):
    assert refusal(await gateway.post(b"x" * size_bytes)) == (413, "too_large")
    with pytest.raises(TopicNotFound):
        await client.admin.topics.describe(topic)


async def test_a_request_with_one_invalid_message_stores_nothing(gateway):
    await gateway.publish(b"first")
    large = json.dumps({"payload": "x" * (5 << 20), "properties": {"a": "b"}})
    assert refusal(await gateway.post(f'{{"payload": "a"}}\n{large}', JSONL, envelope=True)) == (413, "too_large")
    assert refusal(await gateway.post("1\n2\nthree", JSONL)) == (400, "invalid_argument")
    assert refusal(await gateway.post(b"x" * (REQUEST_BYTES_MAX + 1))) == (413, "too_large")
    assert refusal(await gateway.post(b"x", {"content-encoding": "gzip"})) == (415, "unsupported_body")
    assert refusal(await gateway.post(b"x", producer="shop")) == (400, "invalid_argument")
    assert len((await gateway.read())["messages"]) == 1


@pytest.mark.parametrize("query", [{}, {"key_field": "n"}, {"property": "a=b"}], ids=str)
async def test_retries_at_any_gateway_store_each_message_once_across_a_split(start_gateway, client, topic, query):
    await client.admin.topics.create(topic, shards=2)
    gateways = [await start_gateway(), await start_gateway()]
    for first in range(0, 40, 10):
        body = "".join(f'{{"n": {n}}}\n' for n in range(first, first + 10))
        for gateway in (*gateways, gateways[1]):
            assert len(await gateway.publish(body, JSONL, producer="shop", sequence=first, **query)) == 10
            if first == 10 and gateway is gateways[0]:
                await client.admin.topics.split(topic, key="1")
    assert sorted(numbers_in(await stored(client, topic))) == list(range(40))


async def test_a_deleted_topic_is_created_again(gateway, client, topic):
    await gateway.publish(b"old")
    assert len(await gateway.pull()) == 1
    await client.admin.topics.delete(topic)
    await gateway.publish(b"new")
    assert [message["payload"] for message in await gateway.pull()] == ["new"]


async def test_a_url_that_is_not_percent_encoded_gets_the_remedy(gateway):
    reader, writer = await asyncio.open_connection("127.0.0.1", urlsplit(gateway.addresses.http).port)
    writer.write(f"POST {gateway.path}/messages?key=Jürgen HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
    response = await reader.read()
    writer.close()
    assert response.startswith(b"HTTP/1.1 400")
    assert b"percent-encode" in response


async def test_an_unreachable_cluster_is_a_retriable_error_that_does_not_end_an_event_source(topic):
    async with gateway_for(f"127.0.0.1:{free_port()}", topic, timeout_s=0.2) as gateway:
        response = await gateway.post(b"x")
        assert (*refusal(response), response.headers["retry-after"]) == (503, "unavailable", "1")
        async with gateway.events({"accept": "text/event-stream"}) as events:
            assert [event["data"]["error"]["code"] async for event in events] == ["unavailable"]


# --- queues ---


async def test_a_message_is_redelivered_after_its_visibility_timeout_and_a_late_receipt_acknowledges_it(
    gateway, client, topic, monkeypatch
):
    monkeypatch.setattr("magnetar.gateway.core.leased_queue.GRACE_S", 600.0)  # After it, a delivery stays uncounted.
    await gateway.publish(b"job")
    [first] = await gateway.pull(visibility_timeout=0.1)
    [second] = await gateway.pull()
    assert (second["id"], second["redelivery_count"]) == (first["id"], 1)
    for operation in ("nack", "extend"):
        response = await gateway.on_queue(operation, first)
        assert (*refusal(response), response.json()["error"]["receipts"]) == (409, "not_held", [first["receipt"]])
    assert await gateway.pull(wait=0) == []
    for _ in range(2):
        ok(await gateway.on_queue("ack", first))
    assert await backlog(client, topic) == 0


async def test_extend_and_nack_decide_when_a_message_returns(gateway):
    await gateway.publish_numbers(range(3))
    extended, shortened, nacked = [(await gateway.pull())[0] for _ in range(3)]
    ok(await gateway.on_queue("extend", extended, visibility_timeout=3600))
    ok(await gateway.on_queue("extend", shortened, visibility_timeout=0.1))
    assert numbers_in(await gateway.pull()) == [1]
    ok(await gateway.on_queue("nack", nacked, delay=0))
    assert numbers_in(await gateway.pull()) == [2]
    ok(await gateway.on_queue("nack", extended, delay=3600))
    assert await gateway.pull(wait=0) == []


async def test_a_receipt_does_not_acknowledge_for_another_subscription(gateway):
    await gateway.publish(b"job")
    [message], [_] = await gateway.pull(), await gateway.pull(subscription="audit")
    assert refusal(await gateway.on_queue("ack", message, subscription="audit")) == (400, "invalid_argument")


async def test_a_pull_whose_caller_has_left_takes_no_message(gateway):
    waiting = asyncio.create_task(gateway.pull())
    await gateway.until_in_use("streams", 1)
    waiting.cancel()
    await gateway.until_in_use("streams", 0)
    await gateway.publish(b"job")
    assert [message["redelivery_count"] for message in await gateway.pull()] == [0]


async def test_concurrent_pulls_get_different_messages(gateway):
    pulls = asyncio.gather(*(gateway.pull() for _ in range(8)))
    await gateway.publish_numbers(range(8))
    assert sorted(number for messages in await pulls for number in numbers_in(messages)) == list(range(8))


async def test_a_stream_subscription_cannot_be_pulled(gateway, client, topic):
    await gateway.publish(b"x")
    await client.admin.subscriptions.create(topic, "work", type="stream")
    assert refusal(await gateway.on_queue("pull")) == (409, "wrong_subscription_type")


# --- reading ---


async def reshard_while_publishing(gateway, client, topic):
    """Publishes 0 to 39 around two splits and a merge."""
    await gateway.publish_numbers(range(10))
    await client.admin.topics.split(topic)
    await gateway.publish_numbers(range(10, 20))
    halves = [shard.shard for shard in (await client.admin.topics.describe(topic)).shards if shard.state == "OPEN"]
    await client.admin.topics.merge(topic, halves)
    await gateway.publish_numbers(range(20, 30))
    await client.admin.topics.split(topic)
    await gateway.publish_numbers(range(30, 40))


async def test_pages_continue_across_splits_and_merges(gateway, client, topic):
    await gateway.publish(b'{"n": -1}')
    await client.admin.subscriptions.create(topic, "keep", start=EARLIEST)
    await reshard_while_publishing(gateway, client, topic)
    page, found = {"position": "earliest", "at_end": False}, []
    while not page["at_end"]:
        page = await gateway.read(start=page["position"], max_messages=7)
        found += numbers_in(page["messages"])
    assert sorted(found) == list(range(-1, 40))


async def test_events_resume_after_any_event_across_splits_and_merges(gateway, client, topic):
    await gateway.publish(b'{"n": -1}')
    await client.admin.subscriptions.create(topic, "keep", start=EARLIEST)
    async with gateway.events() as events:
        greeting = await anext(events)
    await reshard_while_publishing(gateway, client, topic)
    async with gateway.events({"last-event-id": greeting["id"]}, start="earliest") as events:
        _, *seen = [await anext(events) for _ in range(41)]
    numbers = numbers_in(event["data"] for event in seen)
    assert sorted(numbers) == list(range(40))
    for count, event in enumerate(seen, 1):
        rest = numbers_in((await gateway.read(start=event["id"]))["messages"])
        assert sorted(rest) == sorted(numbers[count:]), event["id"]


async def test_the_events_of_one_key_resume_after_any_event_across_splits(gateway, client, topic):
    async def messages(events, count):
        return [await anext(events) for _ in range(count + 1)][1:]

    for number in range(3):
        await gateway.publish_numbers(range(20))
        await gateway.publish(f'{{"n": {number}}}', key="a job")
        if number < 2:
            await client.admin.topics.split(topic, key="a job" if number else None)
    async with gateway.events(key="a job", start="earliest") as events:
        seen = await messages(events, 3)
    assert [(one["data"]["key"], *numbers_in([one["data"]])) for one in seen] == [("a job", n) for n in range(3)]
    for count in (1, 2):
        async with gateway.events({"last-event-id": seen[count - 1]["id"]}, key="a job") as events:
            assert [one["data"] for one in await messages(events, 3 - count)] == [one["data"] for one in seen[count:]]


async def test_the_heartbeats_of_a_quiet_key_carry_its_position(start_gateway):
    gateway = await start_gateway(limits=Limits(heartbeat_s=0.05))
    [*_, last] = await gateway.publish_numbers(range(5))
    async with gateway.events(key="quiet", start="earliest") as events:
        await anext(events)
        while (event := await anext(events)) == {":": ""}:
            pass
        assert (event, await anext(events)) == ({"id": f"p{last.partition(':')[0]}_5"}, {":": ""})


async def test_an_idle_event_stream_has_heartbeats_and_ends_with_its_topic(start_gateway, client, topic):
    gateway = await start_gateway(limits=Limits(heartbeat_s=0.05))
    assert refusal(await gateway.http.get(f"{gateway.path}/events")) == (404, "topic_not_found")
    await gateway.publish(b"x")
    assert "Last-Event-ID" in (await gateway.http.get(f"{gateway.path}/events", headers={"last-event-id": "7"})).text
    async with gateway.events() as events:
        assert [await anext(events) for _ in range(2)][1] == {":": ""}
        await client.admin.topics.delete(topic)
        *_, last = [event async for event in events]
    assert (last["event"], last["data"]["error"]["code"]) == ("problem", "topic_not_found")


async def test_a_payload_is_never_served_as_active_content(gateway):
    page = "<script>alert(1)</script>\r\n\r\nevent: forged\ndata: x\n\n"
    await gateway.publish(page, {"content-type": "text/html"}, property="content-type=text/html")
    for method, path in (("GET", "messages"), ("POST", "subscriptions/work/pull"), ("GET", "<script>")):
        response = await gateway.http.request(method, f"{gateway.path}/{path}", headers={"accept": "text/html"})
        assert response.headers["content-type"] == "application/json"
        assert response.headers["x-content-type-options"] == "nosniff"
        assert "sandbox" in response.headers["content-security-policy"]
    async with gateway.events(start="earliest") as events:
        _, event = await anext(events), await anext(events)
    assert (list(event), event["data"]["payload"]) == (["id", "data"], page)


# --- browsers ---


async def test_only_known_hosts_and_origins_are_served(start_gateway):
    gateway = await start_gateway(hosts=("events.example",), origins=("https://shop.example",))
    assert refusal(await gateway.post(b"x", {"host": "rebound.example:7630"})) == (421, "wrong_host")
    for headers in ({"origin": "https://other.example"}, {"origin": "null"}, {"sec-fetch-site": "cross-site"}):
        response = await gateway.post(b"x", headers)
        assert refusal(response) == (403, "wrong_origin")
        assert "access-control-allow-origin" not in response.headers
    allowed = {"host": "Events.example:80", "origin": "https://shop.example", "sec-fetch-site": "cross-site"}
    for response in (await gateway.http.options(gateway.path, headers=allowed), await gateway.post(b"x", allowed)):
        assert response.is_success
        assert response.headers["access-control-allow-origin"] == "https://shop.example"
    assert len((await gateway.read())["messages"]) == 1


# --- limits ---


async def test_idle_producers_and_consumers_are_closed_without_ending_a_delivery(start_gateway, client, topic):
    gateway = await start_gateway(limits=Limits(idle_s=0.2))
    await gateway.publish(b"job")
    [message] = await gateway.pull()
    await gateway.publish(b"another")
    await gateway.until_in_use("producers", 0)
    ok(await gateway.on_queue("extend", message))
    ok(await gateway.on_queue("ack", message))
    await gateway.until_in_use("clients", 0)
    assert not (await client.admin.subscriptions.describe(topic, "work")).consumers


async def test_a_reader_that_stops_reading_is_disconnected(start_gateway, client, topic):
    gateway = await start_gateway(limits=Limits(stalled_s=0.5))
    async with client.producer(topic) as producer:
        await producer.send_many([b"x" * 100_000] * 100)
    with socket.socket() as stalled:
        stalled.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        stalled.connect(("127.0.0.1", urlsplit(gateway.addresses.http).port))
        stalled.sendall(f"GET {gateway.path}/events?start=earliest HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
        await gateway.until_in_use("clients", 1)
        await gateway.until_in_use("streams", 0)
