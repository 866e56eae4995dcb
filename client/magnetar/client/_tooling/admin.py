"""Administrative calls and results that the public API does not export."""

from collections.abc import AsyncGenerator, Iterable, Mapping, Sequence
from datetime import datetime

from magnetar.client._admin.access import AccessAction, collecting_warnings
from magnetar.client._admin.archives import checked_number, location_of
from magnetar.client._admin.definitions.policy_changes import PolicyChange
from magnetar.client._admin.definitions.steps import cause_of_drop
from magnetar.client._admin.definitions.syntax import FILE_BYTES_MAX
from magnetar.client._admin.peek import MessageState, SkipResult, peeked_messages
from magnetar.client._admin.policies import PolicyValues
from magnetar.client._admin.rebalance_results import THROTTLE_DEFAULT
from magnetar.client._admin.undo.topics import (
    UndoPoint,
    connected_producers,
    describe_former_shards,
    undo_point_if_known,
)
from magnetar.client._core.dead_letters import REASON, SUBSCRIPTION, TOPIC
from magnetar.client._core.names import full_topic
from magnetar.client.client import Client
from magnetar.client.message import Message
from magnetar.client.message_id import MessageId
from magnetar.client.positions import Position
from magnetar.v1.access_pb2 import WhoAmIRequest, WhoAmIResponse
from magnetar.v1.admin_pb2 import (
    DescribeSubscriptionRequest,
    DescribeSubscriptionResponse,
    OffsetCause,
    OffsetRange,
    PeekSubscriptionRequest,
    PeekSubscriptionResponse,
    SkipMessagesRequest,
    SkipMessagesResponse,
)
from magnetar.v1.common_pb2 import Range

__all__ = [
    "FILE_BYTES_MAX",
    "THROTTLE_DEFAULT",
    "AccessAction",
    "MessageState",
    "PolicyChange",
    "PolicyValues",
    "UndoPoint",
    "aborted_ranges",
    "cause_of_drop",
    "checked_number",
    "collecting_warnings",
    "connected_producers",
    "create_local_subscription",
    "create_on_first_use",
    "dead_letter_origin",
    "describe_former_shards",
    "first_unacknowledged",
    "is_compacted",
    "location_of",
    "offset_causes",
    "report_open_server",
    "skip_messages",
    "skip_ranges",
    "unacknowledged",
    "undo_point_if_known",
]

GAPS_MAX = 1_000
_CAUSES = {number: name.removeprefix("OFFSET_CAUSE_").lower() for name, number in OffsetCause.items()}


async def create_on_first_use(client: Client, topic: str) -> None:
    """Creates a topic as its first producer or consumer would, which does not need the permission `admin`."""
    await client._entered().producing.layouts.get(topic, create=True, accepts_stale=False)


async def is_compacted(client: Client, topic: str) -> bool:
    """Asks for the topic's layout, which any permission on the topic allows. Reading its policy needs `admin`."""
    return (await client._entered().producing.layouts.get(full_topic(topic), create=False)).requires_keys


async def report_open_server(client: Client, name: str) -> int:
    """Tells a broker that this gateway or console has an open port, and returns the cluster's feature level."""
    return (await client.admin.access._ask("WhoAmI", WhoAmIRequest(open_server=name), WhoAmIResponse)).feature_level


async def create_local_subscription(client: Client, topic: str, subscription: str, start: Position) -> None:
    """Creates a stream subscription that geo-replication leaves out, whatever the topic's policy says."""
    await client.admin.subscriptions._create(topic, subscription, "stream", start, is_local=True)


async def skip_messages(
    client: Client,
    topic: str,
    subscription: str,
    count: int | None,
    until: datetime | str | None,
    id: MessageId | str | None,
    *,
    dry_run: bool,
) -> tuple[SkipResult, Sequence[OffsetRange]]:
    """Like `admin.subscriptions.skip`, but also returns the ranges of offsets that the call selected."""
    return await client.admin.subscriptions._skip(topic, subscription, count, until, id, dry_run=dry_run)


async def skip_ranges(
    client: Client, topic: str, subscription: str, ranges: Iterable[tuple[int, int, int]]
) -> tuple[SkipResult, Sequence[OffsetRange]]:
    """Like `skip_messages`, for the ranges of a dry run. Each has a shard, a first offset and an end offset."""
    request = SkipMessagesRequest(topic=full_topic(topic), subscription=subscription)
    for shard, first, end in ranges:
        request.ranges.add(shard_id=shard, first_offset=first, end_offset=end)
    skipped = await client.admin.subscriptions._call("SkipMessages", request, SkipMessagesResponse)
    return SkipResult._of(skipped), skipped.ranges


async def unacknowledged(client: Client, topic: str, subscription: str) -> AsyncGenerator[Message]:
    """Like `admin.subscriptions.peek`, but holds only one response in memory."""
    request, has_more = PeekSubscriptionRequest(topic=topic, subscription=subscription), True
    while has_more:
        page = await client.admin.subscriptions._ask("PeekSubscription", request, PeekSubscriptionResponse)
        has_more = page.more and bool(page.batches)
        for batch in page.batches:
            for one in peeked_messages(topic, batch):
                request.shard_id, request.first_offset = batch.shard_id, (one.message.id.offset or 0) + 1
                yield one.message


def dead_letter_origin(properties: Mapping[str, str]) -> tuple[str, str, str]:
    """Returns the topic and the subscription in which a dead letter has failed, and why. Other messages have none."""
    return properties.get(TOPIC, ""), properties.get(SUBSCRIPTION, ""), properties.get(REASON, "")


async def aborted_ranges(
    client: Client, topic: str, subscription: str, shard: int, offsets: range, *, only_first: bool = False
) -> list[range]:
    """Returns the ascending ranges of these offsets that the shard knows to belong to aborted transactions.

    With `only_first`, the ranges that do not fit into one response are left out.
    """
    found, first = list[range](), offsets.start
    while first < offsets.stop:
        among = OffsetRange(shard_id=shard, first_offset=first, end_offset=offsets.stop)
        request = DescribeSubscriptionRequest(topic=full_topic(topic), subscription=subscription, aborted_in=among)
        page = await client.admin.subscriptions._ask("DescribeSubscription", request, DescribeSubscriptionResponse)
        found += (range(one.start, one.end) for one in page.aborted.ranges)
        first = found[-1].stop if page.aborted.has_more and not only_first else offsets.stop
    return found


async def offset_causes(
    client: Client, topic: str, subscription: str, shard: int, gaps: Sequence[range], *, counts_stored: bool = False
) -> list[tuple[range, str]]:
    """Returns the causes of these ascending ranges of offsets, as far as the shard's owner knows them.

    Args:
        counts_stored: Whether the owner keeps reading after it has found stored messages. Otherwise only the aborted
            ones among the later offsets are returned, as they are by a broker of release 0.6.0.
    """
    found, gaps = list[tuple[range, str]](), [gap for gap in gaps if gap]
    while gaps and (counts_stored or all(cause != "stored" for _, cause in found)):
        some = [Range(start=gap.start, end=gap.stop) for gap in gaps[:GAPS_MAX]]
        among = OffsetRange(shard_id=shard, first_offset=some[0].start, end_offset=some[-1].end)
        request = DescribeSubscriptionRequest(
            topic=full_topic(topic), subscription=subscription, aborted_in=among, gaps=some
        )
        page = await client.admin.subscriptions._ask("DescribeSubscription", request, DescribeSubscriptionResponse)
        if (end := page.offset_causes.explained_to) <= gaps[0].start:
            break
        found += (
            (range(one.start, one.end), _CAUSES[one.cause]) for one in page.offset_causes.ranges if one.cause in _CAUSES
        )
        gaps = [range(max(gap.start, end), gap.stop) for gap in gaps if gap.stop > end]
    rest = await aborted_ranges(client, topic, subscription, shard, range(gaps[0].start, gaps[-1].stop)) if gaps else []
    return found + [(one, "aborted") for one in rest]


async def first_unacknowledged(
    client: Client, topic: str, subscription: str, shard: int, offset: int
) -> Message | None:
    """Returns a subscription's first unacknowledged message of a shard at or after an offset, without delivering it."""
    request = PeekSubscriptionRequest(
        topic=topic, subscription=subscription, shard_id=shard, first_offset=offset, limit=1
    )
    page = await client.admin.subscriptions._ask("PeekSubscription", request, PeekSubscriptionResponse)
    return next((one.message for batch in page.batches for one in peeked_messages(topic, batch)), None)
