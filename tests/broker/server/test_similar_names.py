"""A name that does not exist is answered with the one that was probably meant, whatever the number of names."""

import pytest

from magnetar.broker.server.similar_names import FEW_TOPICS, PAGE_NAMES, SimilarNames, nearest, nearest_topic
from magnetar.metadata.model.codec import encode_topic
from magnetar.metadata.model.records import TopicRecord
from magnetar.metadata.store import Put
from magnetar.v1 import admin_pb2 as pb
from testing.broker_world import KEYSPACE, TOPIC, Calls, Cluster, eventually, refusal


@pytest.mark.parametrize(
    ("name", "meant"),
    [("ordrs", "orders"), ("Orders", "orders"), ("order", "orders"), ("oredrs", "orders"), ("xyz", ""), ("or", "")],
)
def test_the_nearest_name_is_suggested_only_if_it_is_near(name: str, meant: str) -> None:
    assert nearest(name, ["orders", "payments", "border-control"]) == meant


def test_a_topic_of_the_same_namespace_comes_before_one_of_another() -> None:
    known = ["web/prod/clicks", "public/default/clicks"]
    assert nearest_topic("public/default/click", known) == "public/default/clicks"
    assert nearest_topic("web/prod/click", known) == "web/prod/clicks"
    assert nearest_topic("web/test/clicks", known) == "web/prod/clicks"
    assert nearest_topic("public/default/clicks", ["web/prod/clicks"]) == "", "that is another tenant"


async def test_calls_with_a_wrong_name_are_told_the_right_one(calls: Calls) -> None:
    await calls.create_topic("orders")
    assert (
        f"did you mean {TOPIC}? topic=`public/default/ordrs`" in (await refusal(calls.describe_topic("ordrs"))).message
    )
    assert f"did you mean {TOPIC}?" in (await refusal(calls.resolve("ordrs", create=False))).message
    assert "choose one that `magnetar topics list` shows" in (await refusal(calls.describe_topic("payments"))).message
    create = pb.CreateSubscriptionRequest(topic=TOPIC, subscription="audit")
    await calls.admin("CreateSubscription", create, pb.CreateSubscriptionResponse)
    describe = pb.DescribeSubscriptionRequest(topic=TOPIC, subscription="audti")
    unknown = await refusal(calls.admin("DescribeSubscription", describe, pb.DescribeSubscriptionResponse))
    assert "did you mean audit?" in unknown.message


async def test_few_of_many_names_are_read(cluster: Cluster) -> None:
    """The wrong name is far behind the first page, and is found by its beginning."""
    names = [f"public/default/{letter}-sensor-{number:03}" for letter in "abcxyz" for number in range(PAGE_NAMES)]
    for start in range(0, len(names), 100):
        puts = [
            Put(KEYSPACE.topic(name), encode_topic(TopicRecord(name, 1, ()))) for name in names[start : start + 100]
        ]
        await cluster.store.txn([], puts)
    cluster.store.ranges.clear()
    refused = await SimilarNames(cluster.store, KEYSPACE).not_found("public/default/z-sensor-0007")
    assert "did you mean public/default/z-sensor-007?" in refused.message
    assert [limit for _, limit in cluster.store.ranges] == [PAGE_NAMES] * 3


async def test_a_lookup_among_many_topics_finds_a_typo_and_lists_nothing(cluster, broker, calls):
    """Clients look a topic up before they create it."""
    records = [TopicRecord(f"public/default/sensor-{number}", 1, ()) for number in range(FEW_TOPICS)]
    records += [TopicRecord(TOPIC, 1, ()), TopicRecord("public/default/refunds", 1, (), deleting=True)]
    for record in records:
        await cluster.store.txn([], [Put(KEYSPACE.topic(record.topic), encode_topic(record))])
    await eventually(lambda: broker.topics.last_known.recall(KEYSPACE.topic(records[-1].topic)))
    cluster.store.ranges.clear()
    for typo in ("ordrs", "oredrs", "order", "ordders", "ordets", "ORDERS", "rders"):
        assert f"did you mean {TOPIC}?" in (await refusal(calls.resolve(typo, create=False))).message
    for other in ("payments", "refund", "other/tenant/ordrs"):
        assert "did you mean" not in (await refusal(calls.resolve(other, create=False))).message
    await calls.resolve("payments")
    assert (KEYSPACE.topics_prefix(), PAGE_NAMES) not in cluster.store.ranges
