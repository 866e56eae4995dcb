"""The policy values that choose which topics and subscriptions are replicated."""

import pytest

from magnetar.client import InvalidArgument
from testing.geo_world import NAMESPACE, TOPIC, Regions


async def test_an_empty_list_of_subscriptions_differs_from_no_list(regions: Regions) -> None:
    admin = (await regions.east.client()).admin
    await admin.topics.create(TOPIC)
    default = await admin.topics.policy(TOPIC)
    assert (default.geo, default.geo_subscriptions) == ("on", None)

    await admin.namespaces.policy(NAMESPACE, geo_subscriptions="billing, audit-*")
    inherited = await admin.topics.policy(TOPIC, geo="off")
    assert (inherited.geo, inherited.geo_subscriptions) == ("off", "billing,audit-*")
    assert (inherited.sources["geo"], inherited.sources["geo_subscriptions"]) == ("topic", "namespace")

    assert (await admin.topics.policy(TOPIC, geo_subscriptions=[])).geo_subscriptions == ""
    assert await admin.topics.policy(TOPIC, unset=["geo_subscriptions"]) == inherited
    with pytest.raises(InvalidArgument, match="geo must be on or off"):
        await admin.topics.policy(TOPIC, geo="yes")
