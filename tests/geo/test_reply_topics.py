"""The peer's copy of a reply topic is a reply topic too."""

import asyncio

import pytest

from magnetar.metadata.model.records import NEVER_OFFLOAD
from magnetar.wire.names import principal_digest, replies_of
from testing.geo_admin import enable, paired
from testing.geo_subscriptions import switch
from testing.geo_world import TOPIC

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("prompt_reports")]

REPLIES = replies_of(TOPIC, principal_digest("anonymous"))


async def ask(site, word):
    client = await site.client()
    async with client.queue_consumer(TOPIC, subscription="workers") as queue:
        waiting = asyncio.create_task(client.request(TOPIC, word))
        async with await queue.receive(20) as message:
            await message.areply(message.payload.upper())
        return await waiting


async def test_the_copy_is_hidden_from_patterns_and_serves_requests_after_a_switch(regions):
    await enable(regions)
    await (await regions.east.client()).admin.topics.create(TOPIC)
    await paired(regions)
    assert await ask(regions.east, b"east") == b"EAST"
    await paired(regions, REPLIES)
    copy = await regions.west.broker.topics.get(REPLIES)
    assert not copy.is_offered_to_patterns
    assert copy.policy.tiering.offload_after_us == NEVER_OFFLOAD
    await switch(regions.east)
    assert await ask(regions.west, b"west") == b"WEST"
