"""A Kafka consumer group cannot be paused or limited."""

import pytest

from magnetar.client import OperationRefused
from magnetar.kafka.protocol.errors import ErrorCode
from testing.kafka_client import GROUP


async def test_pausing_or_limiting_a_group_is_refused_with_the_reason(client, native):
    assert await client.commit(0) == ErrorCode.NONE
    subscriptions = native.admin.subscriptions
    for call, options in ((subscriptions.pause, {}), (subscriptions.resume, {}), (subscriptions.limit, {"rate": 5})):
        with pytest.raises(OperationRefused, match="fetch requests do not name their group"):
            await call("orders", GROUP, **options)
