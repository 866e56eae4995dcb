"""The limits of a subscription in a definitions file."""

import pytest

from magnetar.client import ClusterDefinitions, InvalidArgument, OperationRefused, connect
from testing.broker_fixtures import broker, cluster

__all__ = ["broker", "cluster"]


@pytest.fixture
async def client(broker):
    async with connect(broker.address) as client:
        yield client


def file(shards=2, **keys):
    return {"topics": {"jobs": {"shards": shards, "subscriptions": {"mail": keys}}}}


async def stored(client):
    [found] = await client.admin.subscriptions.list("jobs")
    return found.rate, found.concurrency, found.paused is not None


async def test_a_file_changes_only_the_limits_that_it_names_and_never_ends_a_pause(client):
    definitions = client.admin.definitions

    async def applied(**keys):
        return [(one.key, one.before, one.after) for one in (await definitions.apply(file(**keys))).changes]

    await applied(rate="120/min", concurrency=4)
    await client.admin.subscriptions.pause("jobs", "mail")
    assert await applied() == await applied(type="queue") == await applied(rate=2, concurrency=4) == []
    assert await stored(client) == (2, 4, True)
    assert await applied(rate="1/min", concurrency="unlimited") == [
        ("rate", "2/s", "1/min"),
        ("concurrency", 4, "unlimited"),
    ]
    assert await stored(client) == (1 / 60, None, True)
    assert await applied(rate="unlimited", concurrency="unlimited") == [("rate", "1/min", "unlimited")]
    assert await stored(client) == (None, None, True)


async def test_an_export_has_the_limits_but_no_pause_and_applies_without_changes(client):
    await client.admin.definitions.apply(file(concurrency=3))
    await client.admin.subscriptions.pause("jobs", "mail")
    for rate, text in ((20, "20/s"), (1 / 60, "1/min"), ("100/h", "100/h"), (1 / 7, "0.142857142857/s")):
        await client.admin.subscriptions.limit("jobs", "mail", rate=rate)
        exported = ClusterDefinitions.parse((await client.admin.definitions.export()).to_toml())
        [topic] = exported.to_dict()["topics"].values()
        assert topic["subscriptions"] == {"mail": {"type": "queue", "rate": text, "concurrency": 3}}
        assert (await client.admin.definitions.plan(exported)).changes == ()


async def test_a_file_makes_a_queue_fair_and_an_export_has_that(client):
    definitions = client.admin.definitions

    async def applied(**keys):
        return [(one.key, one.before, one.after) for one in (await definitions.apply(file(**keys))).changes]

    await applied(per_key=4)
    assert await applied() == await applied(per_key=4) == await applied(fair=True) == []
    exported = ClusterDefinitions.parse((await definitions.export()).to_toml())
    [topic] = exported.to_dict()["topics"].values()
    assert topic["subscriptions"] == {"mail": {"type": "queue", "fair": True, "per_key": 4}}
    assert (await definitions.plan(exported)).changes == ()
    with pytest.raises(OperationRefused, match="remove that limit too"):
        await definitions.plan(file(fair=False))
    assert await applied(fair=False, per_key="unlimited") == [("fair", True, False), ("per_key", 4, "unlimited")]
    assert await applied(fair=False) == []
    assert await applied(fair=True) == [("fair", False, True)]


async def test_limits_that_the_cluster_would_refuse_fail_the_plan(client):
    definitions = client.admin.definitions
    with pytest.raises(OperationRefused, match=r"mail\.concurrency: .*allow at least 3"):
        await definitions.apply(file(shards=3, concurrency=2))
    with pytest.raises(InvalidArgument, match="at most 100000"):
        await definitions.apply(file(concurrency=100_001))
    assert await client.admin.topics.list() == []
    await definitions.apply(file(type="stream"))
    with pytest.raises(OperationRefused, match=r"subscriptions\.mail: only a queue"):
        await definitions.plan(file(concurrency=2))


@pytest.mark.parametrize(
    "keys",
    [
        *({"rate": rate} for rate in (0, "0/s", "1/h", "fast", True, [], float("nan"))),
        *({"concurrency": count} for count in (0, "5", 1.5, True, {})),
        *({key: value, "type": "stream"} for key, value in (("concurrency", 2), ("fair", True), ("per_key", 2))),
        *({"fair": "yes"}, {"fair": 1}, {"per_key": 0}, {"per_key": True}, {"fair": False, "per_key": 2}),
    ],
)
def test_an_invalid_limit_is_reported_with_its_key(keys):
    with pytest.raises(InvalidArgument, match=rf"subscriptions\.mail\.{next(iter(keys))}: "):
        ClusterDefinitions.from_dict(file(**keys))
