"""Checks the default start of a subscription in a cluster below feature level 13.

Such a cluster does not know which messages are finished, and starts the subscription at the earliest message. That is
right to within one segment if the topic deletes finished messages. A topic with a retention would repeat them all.
"""

import asyncio
from contextlib import suppress

from magnetar.client._transport.bootstrap import Brokers
from magnetar.client._transport.rpc import ADMIN_SERVICE
from magnetar.client.errors import NotAuthorized, OperationRefused, RetriableError
from magnetar.v1 import metadata_pb2

CHECK_S = 5.0
"""The check gives up after this time, because an existing subscription must open while the metadata store is down."""
SAFE_DEFAULTS = "safe-defaults"


async def check_default_start(brokers: Brokers, topic: str, subscription: str) -> None:
    """Raises OperationRefused if the subscription is new, and the topic's retention may have kept finished messages."""
    from magnetar.v1 import admin_pb2 as pb  # Most consumers never need this large module.

    async def call(method: str, request: bytes) -> bytes:
        return await brokers.call(ADMIN_SERVICE + method, request)

    level = await call("ClusterLevel", b"")
    if SAFE_DEFAULTS in pb.ClusterLevelResponse.FromString(level).features:
        return
    request = pb.DescribeTopicRequest(topic=topic, open_only=True)
    found = pb.DescribeTopicResponse.FromString(await call("DescribeTopic", request.SerializeToString())).topic
    is_empty = all(one.start_offset == one.end_offset and not one.end_unknown for one in found.shards)
    if subscription in found.subscriptions or is_empty:
        return
    try:
        response = await call("DescribePolicy", pb.DescribePolicyRequest(topic=topic).SerializeToString())
        keeping = pb.DescribePolicyResponse.FromString(response).policy.keeping
        is_compacted = keeping.cleanup in (metadata_pb2.CLEANUP_COMPACT, metadata_pb2.CLEANUP_COMPACT_DELETE)
        has_history = bool(keeping.retention_us or keeping.retention_bytes or is_compacted)
    except NotAuthorized:
        has_history = any(len(one.segments) > 1 or one.HasField("archive") for one in found.shards)
    if has_history:
        raise OperationRefused(
            "below feature level 13, the cluster does not know which of the topic's messages are finished: start the "
            "subscription at earliest, latest or a time, or run `magnetar cluster level --raise` "
            f"(topic=`{topic}` subscription=`{subscription}`)"
        )


async def check_consumer_start(brokers: Brokers, topic: str, subscription: str) -> None:
    """Like `check_default_start`, but passes if the cluster does not respond."""
    with suppress(TimeoutError, RetriableError):
        async with asyncio.timeout(CHECK_S):
            await check_default_start(brokers, topic, subscription)
