"""`send_many` with properties."""

from collections.abc import AsyncIterator

import pytest

from magnetar.broker.broker import Broker
from magnetar.client import LATEST, Client, InvalidArgument, MessageId, MessageTooLarge, connect, producer
from testing.broker_world import PATIENCE_S


@pytest.fixture
async def client(broker: Broker) -> AsyncIterator[Client]:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await client.admin.topics.create("jobs", shards=3)
        yield client


async def stored(client: Client) -> dict[MessageId, tuple[object, ...]]:
    async with client.reader("jobs", stop=LATEST) as reader:
        return {message.id: (message.payload, message.key, message.properties) async for message in reader}


@pytest.mark.parametrize("sequence", [None, 5])
async def test_each_id_belongs_to_the_message_with_its_key_and_properties(
    client: Client, sequence: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(producer, "SEND_MANY_CHUNK", 7)
    sent = [(b"%d" % n, str(n % 5) if n % 4 else None, {"n": str(n)} if n % 3 else {}) for n in range(30)]
    payloads, keys, properties = zip(*sent, strict=True)
    for _ in range(1 if sequence is None else 2):  # The second call with a sequence sends only duplicates.
        async with client.producer("jobs", name="p", max_pending_bytes=100) as sender:
            ids = await sender.send_many(payloads, keys, properties=(p or None for p in properties), sequence=sequence)
            assert sender.pending_bytes == 0
    found = await stored(client)
    assert len(found) == len(sent)
    assert [found.get(id, message) for id, message in zip(ids, sent, strict=True)] == sent
    assert sorted(found.values(), key=lambda message: int(message[0])) == sent


async def test_one_dict_is_for_all_messages_and_invalid_properties_send_nothing(client: Client) -> None:
    async with client.producer("jobs") as sender:
        for properties in ([{}], [{}, {"a": 1}], {"a": 1}, "ab", 7):
            with pytest.raises(InvalidArgument, match="properties must"):
                await sender.send_many([b"1", b"2"], properties=properties)
        with pytest.raises(MessageTooLarge):
            await sender.send_many([b"1", b"2"], properties=[{}, {"a": "x" * (5 << 20)}])
        with pytest.raises(InvalidArgument, match="with a name"):
            await sender.send_many([b"1", b"2"], properties={"a": "1"}, sequence=0)
        assert sender.pending_bytes == 0
        assert not await sender.send_many([], properties={"a": "1"})
        ids = await sender.send_many([b"1", b"2"], properties={"a": "1"})
    assert await stored(client) == {ids[0]: (b"1", None, {"a": "1"}), ids[1]: (b"2", None, {"a": "1"})}
