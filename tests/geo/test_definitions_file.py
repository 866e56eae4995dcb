"""A definitions file for a replicated namespace."""

from testing.broker_world import PATIENCE_S
from testing.geo_world import NAMESPACE, TOPIC


async def test_the_standby_receives_what_is_applied_at_the_primary(linked):
    east, west = [(await site.client()).admin for site in (linked.east, linked.west)]
    topics = {
        TOPIC: {"shards": 1, "ttl": "1d", "subscriptions": {"billing": {"type": "queue"}}},
        f"{NAMESPACE}/table": {"shards": 2, "cleanup": "compact"},
    }
    file = {"namespaces": {NAMESPACE: {"retention": "2d"}}, "topics": topics}
    await east.definitions.apply(file)
    await east.geo.wait(NAMESPACE, timeout=PATIENCE_S)
    assert (await east.geo.verify(NAMESPACE, max_lag=PATIENCE_S)).result == "ok"
    assert (await east.definitions.plan(file)).changes == ()
    assert (await west.topics.policy(f"{NAMESPACE}/table")).cleanup == "compact"
    assert (await west.topics.describe(TOPIC)).subscriptions == ("billing",)


async def test_escaped_names_are_replicated(linked):
    east, west = [await site.client() for site in (linked.east, linked.west)]
    topic = f"{NAMESPACE}/tg%3Ajobs"
    await east.admin.definitions.apply({"topics": {topic: {"subscriptions": {"s%231": {"type": "queue"}}}}})
    async with east.producer(topic) as producer:
        await producer.send(b"job")
    await east.admin.geo.wait(NAMESPACE, timeout=PATIENCE_S)
    assert (await east.admin.geo.verify(NAMESPACE, max_lag=PATIENCE_S)).result == "ok"
    assert [one.message.payload for one in await west.admin.subscriptions.peek(topic, "s%231")] == [b"job"]
