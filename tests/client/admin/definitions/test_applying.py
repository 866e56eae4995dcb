"""Applying and exporting definitions, with real brokers."""

import random
from contextlib import asynccontextmanager
from datetime import timedelta

import pytest

from magnetar.catalog.partitions import Partitions
from magnetar.client import ClusterDefinitions, DeadLetter, InvalidArgument, OperationRefused, connect
from magnetar.client._admin.definitions import calls
from magnetar.client._admin.definitions.keys import POLICY_KEYS, values_of
from testing.broker_world import Cluster

CHOICES = {
    "auto": ["off", "by-use"],
    "min_shards": [1, 2],
    "max_shards": [2, 100],
    "split_above": ["5MB/s", "1001B/s"],
    "retention": ["1.5s", "36h", "30d"],
    "retention_bytes": [0, "1GiB", 12345],
    "ttl": ["never", "90m"],
    "quota_bytes": [0, "10MB"],
    "quota_action": ["wait", "drop-oldest"],
    "expire_subscriptions": ["never", "2d"],
    "replicas": ["3/3/2", "2/2/1"],
    "racks": ["prefer"],
    "offload_after": ["never"],
    "local_retention": [0, "1h"],
    "local_bytes": [0, "1TB"],
    "compaction_lag": [0, "1m"],
    "compaction_max_lag": [0, "1d"],
    "compaction_ratio": [0.1, 1.0],
    "tombstone_retention": [0, "2h"],
    "compare_keys": ["on", "off"],
    "erase_deleted": ["on", "off"],
    "max_message_bytes": [0, "16MiB"],
    "idempotency_window": ["30s", "1d"],
    "pulsar_deduplication": ["on", "off"],
    "pulsar_schemas": ["full", "backward-transitive"],
    "geo": ["on", "off"],
    "geo_subscriptions": ["", "billing,audit-*"],
}
"""Values that are valid in any combination, in the form in which an export writes them."""


@asynccontextmanager
async def new_cluster(folder):
    folder.mkdir()
    async with Cluster(folder) as cluster:
        for number in range(3):
            await cluster.start_bookie(f"bookie{number}")
        broker = await cluster.start_broker()
        async with connect(f"127.0.0.1:{broker.port}") as client:
            yield client


@pytest.fixture
async def client(tmp_path):
    async with new_cluster(tmp_path / "cluster") as client:
        yield client


def generated(seed, tenant="shop"):
    """Returns definitions whose topics and layouts do not depend on the seed, so that they can replace each other."""
    rng = random.Random(seed)

    def policy():
        return {key: rng.choice(CHOICES[key]) for key in ("retention", *rng.sample(sorted(CHOICES), rng.randint(0, 9)))}

    def topic(**layout):
        own = policy()
        if rng.random() < 0.5:
            del own["retention"]
        if rng.random() < 0.3:
            own["cleanup"] = rng.choice(["compact", "compact,delete"])
            own.pop("offload_after", None)
        return {**layout, **own, "subscriptions": {"a.b": {}, "jobs": {"type": "queue"}}}

    return {
        "cluster": policy(),
        "namespaces": {f"{tenant}/eu": policy(), f"{tenant}/unused": policy()},
        "topics": {f"{tenant}/eu/orders.v2": topic(shards=2), f"{tenant}/us/clicks": topic(partitions=2)},
        "grants": [
            {"principal": "token:a", "actions": [rng.choice(["produce", "admin"])], "topics": f"{tenant}/eu/*"},
            {
                "principal": 'user:"z\\ö"',
                "actions": ["consume"],
                "topics": f"{tenant}/*/*",
                "subscriptions": f"s{seed}",
            },
        ],
    }


async def publish(client, topic):
    async with client.producer(topic) as producer:
        await producer.send(b"kept", key="k")


def summary(plan):
    return [(one.action, one.name, one.key, one.before, one.after) for one in plan.changes if one.action == "update"]


async def test_a_second_run_changes_nothing_and_a_removed_key_is_inherited_again(client):
    definitions = client.admin.definitions
    file = {"topics": {"orders": {"shards": 2, "quota_bytes": "1GB", "ttl": "60m", "subscriptions": ["audit"]}}}
    assert len((await definitions.plan(file)).changes) == 2
    assert await client.admin.topics.list() == []
    await definitions.apply(file)
    assert (await client.admin.topics.policy("orders")).ttl == timedelta(hours=1)
    assert (await definitions.apply(file)).changes == ()
    plan = await definitions.apply({"topics": {"orders": {"quota_bytes": "2GB"}}})
    assert summary(plan) == [
        ("update", "public/default/orders", "ttl", "1h", None),
        ("update", "public/default/orders", "quota_bytes", "1GB", "2GB"),
    ]
    await definitions.apply({"cluster": {}})
    found = await client.admin.topics.describe("orders")
    assert (len(found.shards), found.subscriptions) == (2, ("audit",))
    assert (await client.admin.topics.policy("orders")).quota_bytes == 2 * 10**9


@pytest.mark.slow
async def test_an_export_gives_an_empty_cluster_the_same_definitions(client, tmp_path):
    assert CHOICES.keys() <= POLICY_KEYS.keys()
    for seed in range(12):
        wanted = generated(seed)
        await client.admin.definitions.apply(wanted, prune_grants="*", allow_drop=True)
        exported = await client.admin.definitions.export()
        assert exported.to_dict() == wanted, seed
        assert (await client.admin.definitions.plan(wanted, prune_grants="*")).changes == (), seed
        if seed % 4 == 0:
            async with new_cluster(tmp_path / str(seed)) as empty:
                await empty.admin.definitions.apply(ClusterDefinitions.parse(exported.to_toml()))
                assert (await empty.admin.definitions.export()).to_toml() == exported.to_toml()


class Interrupted(Exception):
    pass


async def interrupt(client, plan, calls_made):
    def stop(done, _total):
        if done == calls_made:
            raise Interrupted

    with pytest.raises(Interrupted):
        await client.admin.definitions.apply(plan, allow_drop=True, on_progress=stop)


@pytest.mark.slow
async def test_a_first_run_can_be_interrupted_after_every_call_and_repeated(client, monkeypatch):
    monkeypatch.setattr(calls, "CALLS_AT_ONCE", 1)
    definitions, calls_made, total = client.admin.definitions, 0, 1
    while (calls_made := calls_made + 1) <= total:
        wanted = generated(1, tenant := f"t{calls_made}")
        del wanted["cluster"]
        total = len((plan := await definitions.plan(wanted))._steps)
        await interrupt(client, plan, calls_made)
        await definitions.apply(wanted)
        assert (await definitions.export(tenant)).to_dict() == wanted
    assert total == 12


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 2, 4])
async def test_an_interrupted_change_leaves_each_topic_with_its_old_or_its_new_policy(client, monkeypatch, seed):
    async def policies():
        return [values_of(await client.admin.topics.policy(topic)) for topic in topics]

    async def apply(wanted):
        await definitions.apply(wanted, prune_grants="shop", allow_drop=True)
        return await policies()

    monkeypatch.setattr(calls, "CALLS_AT_ONCE", 1)
    definitions, old, new = client.admin.definitions, generated(seed), generated(seed + 1)
    topics = [*old["topics"], (await client.admin.topics.create("shop/eu/unlisted")).topic]
    after, before = await apply(new), await apply(old)
    plan = await definitions.plan(new, prune_grants="shop")
    for calls_made in range(1, len(plan._steps) + 1):
        await interrupt(client, plan, calls_made)
        for found, *allowed in zip(await policies(), before, after, strict=True):
            # These two keys drop nothing, and cannot always be copied.
            found, *allowed = ({**one, "auto": "", "geo_subscriptions": ""} for one in (found, *allowed))
            assert found in allowed, calls_made
        assert await apply(new) == after
        exported = (await definitions.export()).to_dict()
        assert exported["topics"].pop("shop/eu/unlisted") == {"shards": 1}
        assert exported == new
        assert await apply(old) == before


@pytest.mark.slow
async def test_a_change_that_drops_messages_needs_confirmation_and_names_the_topics(client):
    definitions = client.admin.definitions
    topics = {"a/b/own": {"retention": "7d"}, "a/b/empty": {}, "a/b/moved": {}, "a/kafka/t": {"partitions": 1}}
    await definitions.apply({"namespaces": {"a/b": {"retention": "7d"}}, "topics": topics})
    for topic in ("a/b/own", "a/b/moved", "a/b/unlisted", "a/kafka/t", "a/c/default"):
        await publish(client, topic)
    shorter = {
        "cluster": {"retention": "2d"},
        "namespaces": {"a/b": {"retention": "1d"}},
        "topics": {"a/b/moved": {"retention": "7d"}, "a/b/new": {"ttl": "1s"}},
    }
    before = await definitions.export()
    with pytest.raises(OperationRefused, match="allow_drop=True"):
        await definitions.apply(shorter)
    assert await definitions.export() == before
    plan = await definitions.apply(shorter, allow_drop=True)
    assert {one.name: one.drops_from for one in plan.changes if one.drops_from} == {
        "": ("a/c/default", "a/kafka/t"),
        "a/b": ("a/b/unlisted",),
    }


@pytest.mark.slow
@pytest.mark.parametrize(
    ("topic", "keys", "error", "message"),
    [
        ("new", {"min_shards": 9, "max_shards": 2}, InvalidArgument, 'new": the minimum number of shards'),
        ("new", {"expire_subscriptions": "1h"}, InvalidArgument, 'new": expire_subscriptions must be at least'),
        ("new", {"replicas": "5/5/3"}, OperationRefused, 'new": this policy needs 5'),
        ("new", {"cleanup": "compact,delete"}, InvalidArgument, 'new".cleanup: compact,delete needs a limit'),
        ("kafka", {"partitions": 1}, OperationRefused, 'kafka".partitions: the topic has 2 partitions'),
        ("native", {"partitions": 2}, OperationRefused, 'native".partitions: the topic has no partitions'),
        (
            "native",
            {"subscriptions": {"s": {"type": "stream"}}},
            OperationRefused,
            "s.type: the subscription is a queue",
        ),
    ],
)
async def test_nothing_is_changed_if_the_cluster_would_refuse_a_part(client, topic, keys, error, message):
    definitions = client.admin.definitions
    existing = {"kafka": {"partitions": 2}, "native": {"subscriptions": {"s": {"type": "queue"}}}}
    await definitions.apply({"topics": existing})
    before = await definitions.export()
    with pytest.raises(error, match=message):
        await definitions.apply({"cluster": {"max_shards": 9}, "topics": {"first": {}, topic: keys}})
    assert await definitions.export() == before


@pytest.mark.slow
async def test_a_topic_can_rely_on_a_change_of_its_namespace_in_the_same_file(client):
    await client.admin.topics.create("a/b/old")
    keys = {"min_shards": 100, "cleanup": "compact,delete"}
    file = {"namespaces": {"a/b": {"max_shards": 128, "retention": "1d"}}, "topics": {"a/b/old": keys, "a/b/new": keys}}
    await client.admin.definitions.apply(file)
    assert (await client.admin.definitions.plan(file)).changes == ()


@pytest.mark.slow
async def test_shards_are_kept_and_partitions_are_added(client):
    definitions, topics = client.admin.definitions, client.admin.topics
    await definitions.apply({"topics": {"split": {"shards": 1}, "few": {"shards": 1}, "kafka": {"partitions": 1}}})
    await topics.split("split")
    async with client.stream_consumer("unused", subscription="s"):
        pass
    file = {"split": {"shards": 1}, "few": {"shards": 4}, "kafka": {"partitions": 3}, "unused": {"shards": 2}}
    plan = await definitions.apply({"topics": file})
    assert summary(plan) == [
        ("update", "public/default/kafka", "partitions", 1, 3),
        ("update", "public/default/unused", "shards", 1, 2),
    ]
    [notice] = plan.notices
    assert notice.startswith('topics."public/default/few".shards: the topic has 1 instead of 4')
    found = (await definitions.export()).to_dict()["topics"].values()
    assert [one.get("shards") or one["partitions"] for one in found] == [1, 3, 2, 2]


async def test_a_filter_is_exported_and_replaced(client):
    def file(where):
        return {"topics": {"orders": {"subscriptions": {"mail": {"where": where}}}}}

    await client.admin.definitions.apply(file({"type": ["shipped", "paid"], "a b": "c"}))
    text = (await client.admin.definitions.export()).to_toml()
    assert 'where = { "a b" = ["c"], type = ["paid", "shipped"] }' in text
    await client.admin.definitions.apply(ClusterDefinitions.parse(text))
    [wider] = (await client.admin.definitions.apply(file({"type": ["shipped", "paid"]}))).changes
    assert (wider.action, wider.key, wider.after) == ("update", "where", {"type": ["paid", "shipped"]})
    with pytest.raises(OperationRefused, match="the change of where can drop messages"):
        await client.admin.definitions.apply(file({"type": "paid"}))
    for where, stored in (({"type": "paid"}, {"type": ("paid",)}), ({}, None)):
        await client.admin.definitions.apply(file(where), allow_drop=bool(where))
        assert (await client.admin.subscriptions.describe("orders", "mail")).where == stored
        assert not (await client.admin.definitions.plan(file(where))).changes
    with pytest.raises(InvalidArgument, match=r"mail\.where: properties are strings"):
        await client.admin.definitions.apply(file({"type": 1}))


@pytest.mark.slow
async def test_subscriptions_start_where_the_file_says(client):
    await publish(client, "t")
    starts = {"default": {}, "all": {"start": "earliest"}, "dated": {"start": "2001-01-01"}}
    await client.admin.definitions.apply({"topics": {"t": {"subscriptions": starts}}})
    backlogs = {one.subscription: one.backlog_messages for one in await client.admin.subscriptions.list("t")}
    assert backlogs == {"default": 1, "all": 1, "dated": 1}


@pytest.mark.slow
async def test_grants_are_revoked_only_on_request_and_within_the_scope(client):
    async def grants():
        return {(one.topics, one.actions) for one in await client.admin.access.list()}

    for topics in ("shop/eu/a", "shop/us/*", "shop*/*/*", "shopping/eu/a"):
        await client.admin.access.grant("token:a", topics, ["produce", "consume"])
    before = await grants()
    file = {"grants": [{"principal": "token:a", "actions": ["consume"], "topics": "shop/eu/a"}]}
    assert (await client.admin.definitions.apply(file)).changes == ()
    plan = await client.admin.definitions.apply(file, prune_grants="shop")
    await client.admin.definitions.apply(plan)  # As if the responses had been lost.
    assert await grants() == {one for one in before if not one[0].startswith("shop/")} | {("shop/eu/a", ("consume",))}
    with pytest.raises(InvalidArgument, match="grant to a on public/default/t: invalid principal"):
        await client.admin.definitions.plan({"grants": [{"principal": "a", "actions": "admin", "topics": "t"}]})


@pytest.mark.slow
async def test_the_topics_that_clients_manage_are_not_exported_and_keep_their_protection(client):
    async with client.queue_consumer("jobs", subscription="q", dead_letter=DeadLetter(after=1)):
        pass
    async with client.producer("jobs") as producer:
        await producer.send(b"later", deliver_after=3600)
    assert len(await client.admin.topics.list()) == 3
    assert list((await client.admin.definitions.export()).to_dict()["topics"]) == ["public/default/jobs"]
    assert not (await client.admin.definitions.plan({"cluster": {"ttl": "1m"}})).drops_messages
    plan = await client.admin.definitions.apply({"topics": {"jobs.q.dead": {"ttl": "30d"}}})
    assert summary(plan) == [("update", "public/default/jobs.q.dead", "ttl", "never", "30d")]


@pytest.mark.slow
async def test_replicas_that_a_kafka_setting_overrides_are_no_lasting_difference(tmp_path):
    async with Cluster(tmp_path) as cluster:
        for number in range(3):
            await cluster.start_bookie(f"bookie{number}")
        broker = await cluster.start_broker()
        await broker.topics.create("a/b/c", 1, Partitions(settings=(("min.insync.replicas", "3"),)))
        async with connect(f"127.0.0.1:{broker.port}") as client:
            assert (await client.admin.topics.policy("a/b/c")).sources["replicas"] == "topic"
            for keys in ({}, {"replicas": "3/3/2"}):
                assert (await client.admin.definitions.plan({"topics": {"a/b/c": keys}})).changes == ()


@pytest.mark.parametrize("start", ["earliest", "2001-01-01T03:00:00+05:00"])
async def test_the_subscription_with_the_oldest_start_is_created_first(client, start):
    await publish(client, "t")
    starts = {"latest": {"start": "latest"}, "dated": {"start": "2001-01-01T00:00:00Z"}, "oldest": {"start": start}}
    await interrupt(client, await client.admin.definitions.plan({"topics": {"t": {"subscriptions": starts}}}), 1)
    assert (await client.admin.topics.describe("t")).subscriptions == ("oldest",)


async def test_removing_the_retention_that_a_pulsar_topic_inherits_needs_confirmation(tmp_path):
    async with Cluster(tmp_path) as cluster:
        for number in range(3):
            await cluster.start_bookie(f"bookie{number}")
        broker = await cluster.start_broker()
        await broker.topics.create("a/b/c", 1, Partitions(exact_retention=False))
        async with connect(f"127.0.0.1:{broker.port}") as client:
            await client.admin.definitions.apply({"namespaces": {"a/b": {"retention": "9d"}}})
            await publish(client, "a/b/c")
            plan = await client.admin.definitions.apply({"namespaces": {"a/b": {}}}, allow_drop=True)
            assert (await client.admin.topics.policy("a/b/c")).retention.days == 7
            assert plan.drops_messages
