"""What a broker and a protocol with consumer groups need of each other.

A consumer group, as Kafka has them, keeps its offsets at a coordinator instead of in the cursors of a subscription.
"""

import hashlib
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from magnetar.catalog.errors import operation_refused
from magnetar.metadata.model.records import SubscriptionRecord, TopicRecord
from magnetar.shard.shard import ServedShard
from magnetar.transactions.id_shard import IdShard
from magnetar.v1 import admin_pb2, geo_groups_pb2, group_offsets_pb2, transactions_pb2
from magnetar.wire.names import GROUP_PREFIX, is_plain_name
from magnetar.wire.slots import slot_of

READABLE_LENGTH_MAX = 200
_NO_KAFKA = "a broker does not serve Kafka clients: set kafka_listen on all brokers"


class Backlog(NamedTuple):
    messages: int
    size_bytes: int
    oldest_us: int


class GroupHooks:
    """What a broker asks of the groups that it coordinates. This class responds for a broker that has none."""

    async def describe(self, topic: str, group: str) -> Sequence[admin_pb2.SubscriptionDescription]:
        """Describes one group of the topic, or all if `group` is empty. The cursors have only a shard and a floor."""
        return ()

    def coordinated(self) -> set[int]:
        """Returns the shards of groups that this broker has loaded."""
        return set()

    async def names(self) -> Sequence[admin_pb2.SubscriptionMatch]:
        """Lists each group once for each of its topics."""
        return ()

    def backlogs(self) -> Mapping[tuple[str, str], Backlog]:
        """Returns the last measured backlogs, by topic and group."""
        return {}

    async def commit(
        self, request: group_offsets_pb2.CommitGroupOffsetsRequest
    ) -> group_offsets_pb2.CommitGroupOffsetsResponse:
        """Reads or resets the offsets of a group that has no members. Raises RpcError."""
        raise operation_refused(_NO_KAFKA)

    async def restore(
        self, request: group_offsets_pb2.RestoreGroupOffsetsRequest
    ) -> group_offsets_pb2.RestoreGroupOffsetsResponse:
        """Carries the offsets in a shard of groups over to a topic that is being restored. Raises RpcError."""
        raise operation_refused(_NO_KAFKA)

    async def offset_at(self, shard: ServedShard, timestamp_ms: int) -> int | None:
        """Returns the first offset with this timestamp or a later one, as the protocol's clients would find it."""
        raise operation_refused(_NO_KAFKA)

    async def drain(self, shard_id: int) -> None:
        """Stops the commits in a shard of groups, and mirrors the earlier ones, before a switch to the peer."""

    async def review(self) -> Sequence[int] | None:
        """Looks for commits that are not mirrored, and returns the shards of groups that `unmirrored` now covers.

        None means that this broker mirrors no commits.
        """
        return None

    def unmirrored(self) -> Iterable[str]:
        """Yields a topic for each group whose last commit in it is not mirrored yet."""
        return ()

    async def join_transaction(
        self, ids: IdShard, request: transactions_pb2.JoinTransactionRequest
    ) -> transactions_pb2.JoinTransactionResponse:
        """Handles the request of a participant that names a producer instead of a tag."""
        raise operation_refused("this broker does not coordinate the transactions of Kafka producers")


@dataclass(frozen=True, slots=True)
class GroupServices:
    """What a group's coordinator asks of the owners of the shards that the group consumes.

    Attributes:
        measure: Adds the backlog at each offset to the descriptions of a topic's groups.
        surviving_offset: Returns where a group resumes whose offset may predate a restore.
        move_cursor: Moves a hidden subscription in a shard forward to an offset, and returns its position.
        is_exchanged: Returns whether this primary has received the topic's subscriptions from its peer.
    """

    measure: Callable[[str, Sequence[admin_pb2.SubscriptionDescription]], Awaitable[None]]
    surviving_offset: Callable[[str, int, int, int], Awaitable[int]]
    move_cursor: Callable[[SubscriptionRecord, int, int], Awaitable[geo_groups_pb2.MoveGroupCursorResponse]]
    is_exchanged: Callable[[str], Awaitable[bool]]


def shard_of_group(groups: TopicRecord, group: str) -> int:
    """Returns the shard of the internal topic that stores a group."""
    slot = slot_of(group.encode())
    return next(shard.shard_id for shard in groups.shards if shard.first_slot <= slot <= shard.last_slot)


def subscription_of(group: str) -> str:
    """Returns the name of a group's hidden subscription. A group id can be any text, so unusual ids are hashed."""
    if is_plain_name(group) and len(group) <= READABLE_LENGTH_MAX:
        return GROUP_PREFIX + group
    return f"{GROUP_PREFIX}-{hashlib.sha256(group.encode()).hexdigest()}"


def group_of(subscription: str) -> str | None:
    """Returns the group that a subscription follows. None means that it follows no group, or that the id is hashed."""
    group = subscription.removeprefix(GROUP_PREFIX)
    return group if group != subscription and is_plain_name(group) else None
