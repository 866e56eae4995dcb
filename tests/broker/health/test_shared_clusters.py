"""Health reports the slips of a cluster that several teams share."""

import pytest

from magnetar.broker.health.client_addresses import shared_addresses, without_certificate_port
from magnetar.client import OperationRefused
from magnetar.metadata.model.records import BrokerRegistration
from testing.broker_fixtures import cluster
from testing.pulsar import Refused
from testing.shared_broker import shared

__all__ = ["cluster", "shared"]


@pytest.mark.parametrize(
    ("fields", "setting"),
    [
        ({"tls_address": "mq:1"}, "tls_advertised_address"),
        ({"certificate_address": "mq:1"}, "certificate_advertised_address"),
        ({"kafka_address": "mq:1"}, "kafka_advertised_address"),
        ({"kafka_listeners": (("outside", "mq:1"),)}, "kafka_advertised_listeners"),
        ({"pulsar_address": "mq:1"}, "pulsar_advertised_address"),
    ],
)
def test_each_kind_of_shared_address_is_reported_with_its_setting(fields, setting):
    first, second = (BrokerRegistration(name, f"{name}:7650", **fields) for name in "ab")
    [problem] = shared_addresses([first, second])
    assert problem.text.startswith("brokers a, b advertise the same address mq:1")
    assert problem.text.endswith(f" in {setting}")
    assert shared_addresses([first, BrokerRegistration("b", "b:7650", leaving=True, **fields)]) == []


def test_a_wildcard_is_not_shared_and_a_missing_port_for_certificates_is_noticed():
    first = BrokerRegistration("a", "a:1", kafka_address="0.0.0.0:9092", certificate_address="a:2")
    second = BrokerRegistration("b", "b:1", kafka_address="0.0.0.0:9092")
    assert shared_addresses([first, second]) == without_certificate_port([second]) == []
    assert [notice.partition(":")[0] for notice in without_certificate_port([first, second])] == ["broker b"]


async def test_a_cluster_with_a_shared_address_is_unhealthy(shared):
    await shared.add_broker("broker1", kafka_advertised_address=shared.kafka_address)
    [problem] = (await shared.admin.cluster.health()).problems
    assert f"the same address {shared.kafka_address}" in problem


async def test_no_consumer_hides_the_view_of_offsets_by_using_its_name(shared):
    view, token = "__consumer_offsets", await shared.token("root")
    for opening in (shared.root.stream_consumer(view, subscription="look"), shared.root.reader(view, create=True)):
        with pytest.raises(OperationRefused, match="lag monitors"):
            await opening.__aenter__()
    with pytest.raises(Refused, match="lag monitors"):
        await (await shared.pulsar(token)).ask("subscribe", topic=view, subscription="look")
    assert await shared.admin.topics.list() == []


@pytest.mark.parametrize("protocol", ["native", "pulsar"])
async def test_a_producer_creates_a_topic_with_the_name_of_the_view(shared, protocol):
    view = "__consumer_offsets"
    if protocol == "pulsar":
        await (await shared.pulsar(await shared.token("root"))).producer(view)
    else:
        async with shared.root.producer(view):
            pass
    for topic in (view, f"team/copies/{view}"):
        async with shared.root.stream_consumer(topic, subscription="look"):
            pass
    assert await shared.admin.topics.list() == [f"public/default/{view}", f"team/copies/{view}"]
