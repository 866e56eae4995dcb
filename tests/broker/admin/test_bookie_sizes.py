"""A bookie's size is marked as incomplete while one of its open segments cannot be counted."""

from magnetar.client import connect
from testing.broker_world import PATIENCE_S


async def test_a_surviving_bookie_is_not_reported_as_empty(cluster, broker):
    async with connect(broker.address, timeout=PATIENCE_S) as client, client.producer("orders") as producer:
        await producer.send(b"one")
        assert all(one.bytes and not one.bytes_incomplete for one in await client.admin.bookies.list())
    await cluster.kill(broker)
    for name in ("bookie0", "bookie1"):
        await cluster.bookies.pop(name).stop()
    await cluster.start_bookie("empty")
    async with connect((await cluster.start_broker("other")).address, timeout=PATIENCE_S) as client:
        marked = [one.id for one in await client.admin.bookies.list() if one.bytes_incomplete]
    assert marked == ["bookie0", "bookie1", "bookie2"]
