"""A sealed shard moves to another broker while a stream's consumer already works on the shard that replaced it."""

from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from cluster.hand_offs import moved

from magnetar.client import EARLIEST, connect
from magnetar.client.consumer import topic_consumer_of
from testing.broker_world import PATIENCE_S, Cluster, eventually

KEYS = [f"k{number}" for number in range(20)]


@pytest.mark.parametrize("is_acknowledged", [True, False])
async def test_the_consumer_keeps_the_child_and_no_message_is_repeated(tmp_path: Path, is_acknowledged: bool) -> None:
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        cluster = await enter(Cluster(tmp_path))
        for bookie in range(3):
            await cluster.start_bookie(f"bookie{bookie}")
        brokers = {name: (await cluster.start_broker(name)).address for name in ("broker0", "broker1")}
        client, other_client = [await enter(connect(address)) for address in brokers.values()]
        topics, producer = client.admin.topics, await enter(client.producer("clicks"))
        async with client.stream_consumer("clicks", subscription="keeps-sealed-shards", start=EARLIEST):
            pass
        first = await enter(client.stream_consumer("clicks", subscription="s", start=EARLIEST))

        async def exchange():
            """Publishes to all open shards. Returns the last message that the first consumer got from each."""
            ids = await producer.send_many([b""] * len(KEYS), keys=KEYS)
            messages = [await first.receive(PATIENCE_S) for _ in KEYS]
            assert {message.id for message in messages} == set(ids)
            return {message.id.shard: message for message in messages}

        ((root, last),) = (await exchange()).items()
        await first.ack(last)
        await topics.split("clicks", root)
        (parent, last_of_parent), (sibling, last_of_sibling) = (await exchange()).items()
        if is_acknowledged:
            await first.ack(last_of_parent)
        await topics.merge("clicks", [parent, sibling])
        (child,) = await exchange()
        await first.ack(last_of_sibling)
        second = await enter(other_client.stream_consumer("clicks", subscription="s"))
        fetchers = topic_consumer_of(first).fetchers
        handle = fetchers[child]._number

        (owner,) = (shard.owner for shard in (await topics.describe("clicks")).shards if shard.shard == parent)
        (target,) = brokers.keys() - {owner}
        await moved(brokers[owner], [parent], target)
        await eventually(lambda: fetchers[parent].is_open and fetchers[parent]._stream.address == brokers[target])
        await first.ack((await exchange())[child])
        assert fetchers[child]._number == handle
        assert await second.receive_batch(timeout=0.05) == []
