"""The admin API, available as `client.admin`: manages topics, subscriptions, access, ledgers, servers and health.

Results are frozen dataclasses, defined in `_admin/results.py`.
"""

import builtins
import math
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import datetime
from functools import cached_property, partial
from typing import TYPE_CHECKING, Unpack

from magnetar.client._admin.causes import Cause, causes
from magnetar.client._admin.compaction import CompactionCalls
from magnetar.client._admin.controls import ControlCalls, controls_of
from magnetar.client._admin.group_offsets import GroupOffsetCalls
from magnetar.client._admin.incidents import DownServer, down_server, health_incident
from magnetar.client._admin.ledger_verification import LedgerVerification, LedgerVerifier
from magnetar.client._admin.locate import MessageLocation, message_location
from magnetar.client._admin.overview import (
    BrokerDetails,
    ClusterUsage,
    SubscriptionMatches,
    broker_details,
    cluster_usage,
    subscription_matches,
)
from magnetar.client._admin.peek import MessageState, PeekedMessage, SkipResult, peeked_messages, state_code
from magnetar.client._admin.policies import PolicyCalls, PolicyDescription, PolicyValues
from magnetar.client._admin.ports import PortCheck, port_check, try_client_ports, try_relays
from magnetar.client._admin.results import (
    SUBSCRIPTION_TYPES,
    BookieDescription,
    BookieMaintenance,
    BookieOrder,
    BrokerDescription,
    BrokerDrain,
    ClusterHealth,
    ClusterLevel,
    CursorDescription,
    CutDescription,
    LedgerDescription,
    LedgerLoss,
    Redriven,
    RepairStatus,
    SubscriptionDeletion,
    SubscriptionDescription,
    SubscriptionSummary,
    TopicDeletion,
    TopicDescription,
    bookie_description,
    broker_state,
    copy_shortfall,
    cursor_description,
    health_finding,
    ledger_description,
    ledger_loss,
    repair_status,
    reshard_description,
    subscription_description,
    subscription_type,
    topic_description,
    where_of,
)
from magnetar.client._admin.results import ConsumerDescription as ConsumerDescription
from magnetar.client._admin.results import CutPart as CutPart
from magnetar.client._admin.results import FragmentDescription as FragmentDescription
from magnetar.client._admin.results import LostBookie as LostBookie
from magnetar.client._admin.results import PastCut as PastCut
from magnetar.client._admin.results import SegmentDescription as SegmentDescription
from magnetar.client._admin.results import ShardDescription as ShardDescription
from magnetar.client._admin.rollout import broker_blockers, metadata_blockers, rollout_blockers
from magnetar.client._admin.traffic import ClusterTraffic, cluster_overview, cluster_traffic
from magnetar.client._admin.undo.topics import UndoCalls
from magnetar.client._admin.undo.window import UndoWindow, undo_window
from magnetar.client._consumer.default_start import check_default_start
from magnetar.client._core.epochs import take_next_epoch
from magnetar.client._core.lifetime import Lifetime
from magnetar.client._core.names import checked_filter, checked_name, checked_namespace, full_topic
from magnetar.client._core.text_forms import Duration, seconds_of
from magnetar.client._core.throttles import AUTO, BOOKIE_THROTTLE_DEFAULT, Throttle, rate_of
from magnetar.client._transport.admin_calls import AdminCalls
from magnetar.client._transport.bootstrap import Brokers
from magnetar.client.errors import InvalidArgument, OperationRefused
from magnetar.client.message import from_microseconds, readable_key, to_microseconds
from magnetar.client.message_id import MessageId
from magnetar.client.positions import (
    UNFINISHED,
    Position,
    SubscriptionType,
    parsed_id,
    shard_of,
    start_of_subscription,
    start_position,
)
from magnetar.v1 import admin_pb2, metadata_pb2, repair_pb2, undo_pb2
from magnetar.wire.filters import Where, filter_to_messages
from magnetar.wire.names import LINK
from magnetar.wire.slots import SLOTS, slot_of

if TYPE_CHECKING:  # These are imported on first use, so that a command that lists topics starts sooner.
    from magnetar.client._admin.access import AccessControl
    from magnetar.client._admin.definitions.api import Definitions
    from magnetar.client._admin.geo import Geo
    from magnetar.client._admin.limits import Limits
    from magnetar.client._admin.rebalance import Rebalance
    from magnetar.client._admin.redrive import RedriveClient
    from magnetar.client._admin.tier import Tier
    from magnetar.client._admin.transactions import Transactions
    from magnetar.client._schema.registry import Schemas

SHARDS_MAX = 64
PARTITIONS_MAX = 1_024
SHARE_TIMEOUT_S = 10.0
PAGE_SIZE = 1000
MARK_BYTES = 16
"""Length of the random request id that lets brokers recognise a retried request."""


class _PolicyScope(PolicyCalls):
    _admin: Admin

    async def _policy(
        self, scope: str, name: str, values: PolicyValues, unset: Iterable[str], dry_run: bool, allow_drop: bool
    ) -> PolicyDescription:
        names = [unset] if isinstance(unset, str) else [*unset]
        topic, namespace = (name, "") if scope == "topic" else ("", name)
        configure = partial(self._configure, topic=topic, namespace=namespace)
        if not (dry_run or allow_drop):
            from magnetar.client._admin.definitions.policy_changes import refuse_drop

            await refuse_drop(self._admin, scope, name, configure, values, names)
        return await configure(values, names, dry_run)


class Topics(_PolicyScope, CompactionCalls, UndoCalls):
    """Manages topics. A topic is identified by its short name or as `tenant/namespace/topic`."""

    def __init__(self, brokers: Callable[[], Brokers], lifetime: Lifetime, client: RedriveClient) -> None:
        super().__init__(brokers, lifetime)
        self._client = client

    async def create(
        self, topic: str, *, shards: int | None = None, partitions: int | None = None, dry_run: bool = False
    ) -> TopicDescription:
        """Creates a topic.

        If the topic was created automatically on first use and has no messages yet, it is split into the requested
        shards.

        Args:
            topic: The topic name.
            shards: The number of shards, which get equal slot ranges. The default is one.
            partitions: Alternative to `shards` for Kafka clients, which address partitions by number. Partitions never
                split or merge, and messages are retained for 7 days unless the topic's policy says otherwise.
            dry_run: If true, nothing is changed.

        Returns:
            A description of the topic.

        Raises:
            AlreadyExists: The topic exists. The call is retried if the connection breaks, so the first attempt may have
                created the topic.
            InvalidArgument: Both `shards` and `partitions` are set, or there are not 1 to 64 shards or 1 to 1,024
                partitions.
        """
        if shards is not None and partitions is not None:
            raise InvalidArgument("a topic has one shard for each partition: set either shards or partitions")
        kind, count = ("shards", 1 if shards is None else shards) if partitions is None else ("partitions", partitions)
        _check_count(kind, count)
        request = admin_pb2.CreateTopicRequest(topic=full_topic(topic), dry_run=dry_run)
        setattr(request, kind, count)
        response = await self._call("CreateTopic", request, admin_pb2.CreateTopicResponse)
        return topic_description(response.topic)

    async def add_partitions(self, topic: str, *, total: int, dry_run: bool = False) -> int:
        """Adds partitions to a topic that has partitions, while the topic is in use.

        The existing partitions keep their numbers and offsets. Producers then map keys to partitions differently.
        Native producers keep to the original partitions if the topic was created without any, or before level 13.

        Args:
            topic: The topic name.
            total: The number of partitions that the topic has afterwards, at most 1,024.
            dry_run: If true, nothing is changed.

        Returns:
            The number of partitions that were added. It is 0 if the topic already had `total` partitions, which can
            also be the result of a first attempt whose connection broke.

        Raises:
            OperationRefused: The topic has no partitions, or more than `total`.
            TopicNotFound: The topic does not exist.
        """
        _check_count("partitions", total)
        request = admin_pb2.AddPartitionsRequest(topic=full_topic(topic), total=total, dry_run=dry_run)
        return total - (await self._call("AddPartitions", request, admin_pb2.AddPartitionsResponse)).before

    async def share(self, topic: str, *, dry_run: bool = False) -> bool:
        """Lets all producers publish to an exclusive topic again.

        The exclusive producer gets ProducerFenced once another producer publishes to one of its shards.

        Args:
            topic: The topic name.
            dry_run: If true, nothing is changed.

        Returns:
            Whether the topic was exclusive.

        Raises:
            TopicNotFound: The topic does not exist.
        """

        async def share(newest_known: int) -> admin_pb2.ShareTopicResponse:
            request = admin_pb2.ShareTopicRequest(topic=full_topic(topic), newest_known=newest_known)
            return await self._call("ShareTopic", request, admin_pb2.ShareTopicResponse)

        was_exclusive = (await self.describe(topic, open_only=True)).exclusive
        if not dry_run:
            problem = f"exclusive producers keep taking the topic over: stop them first (topic=`{topic}`)"
            await take_next_epoch(share, SHARE_TIMEOUT_S, problem)
        return was_exclusive

    async def list(self, prefix: str = "") -> builtins.list[str]:
        """Returns the sorted names of all topics, or of the topics under `prefix` (`tenant` or `tenant/namespace`)."""
        topics: list[str] = []
        more = True
        while more:
            request = admin_pb2.ListTopicsRequest(prefix=prefix, after=topics[-1] if topics else "", limit=PAGE_SIZE)
            page = await self._ask("ListTopics", request, admin_pb2.ListTopicsResponse)
            topics += page.topics
            more = page.more and bool(page.topics)
        return topics

    async def describe(self, topic: str, *, open_only: bool = False) -> TopicDescription:
        """Returns a description of the topic's shards and subscriptions.

        Args:
            topic: The topic name.
            open_only: If true, idle shards are not opened and are described from their metadata records. This is meant
                for programs that inspect many topics.

        Raises:
            TopicNotFound: The topic does not exist.
        """
        request = admin_pb2.DescribeTopicRequest(topic=full_topic(topic), open_only=open_only)
        response = await self._ask("DescribeTopic", request, admin_pb2.DescribeTopicResponse)
        return topic_description(response.topic)

    async def delete(self, topic: str, *, dry_run: bool = False) -> TopicDeletion:
        """Deletes a topic and all its messages. For a while, `restore` can undo that. See also `erase`.

        Args:
            topic: The topic name.
            dry_run: If true, nothing is changed.

        Returns:
            The number of shards, messages and bytes that the deletion covers.

        Raises:
            TopicNotFound: The topic does not exist. The call is retried if the connection breaks, so the first attempt
                may have deleted the topic. The same applies to every call that deletes or revokes something.
        """
        name = full_topic(topic)
        request = admin_pb2.DeleteTopicRequest(topic=name, dry_run=dry_run)
        response = await self._call("DeleteTopic", request, admin_pb2.DeleteTopicResponse)
        return TopicDeletion(
            name,
            response.shards,
            response.messages,
            response.bytes,
            response.scheduled_messages,
            response.evicted_bytes,
        )

    async def split(
        self,
        topic: str,
        shard: int | None = None,
        *,
        at: Iterable[int] = (),
        parts: int = 2,
        key: str | bytes | None = None,
        dry_run: bool = False,
    ) -> CutDescription:
        """Splits a shard while it is in use.

        Producers pause for a few milliseconds, and the order of each key is preserved. Cancelling the call does not
        stop the split.

        Args:
            topic: The topic name.
            shard: The shard to split. If None, the shard that contains the slots of `at` or `key` is split. If those
                are not given either, the busiest shard is split.
            at: The slots (key hashes) at which to split. A new shard begins at each of these slots.
            parts: The number of new shards, which get equal traffic. Cannot be combined with `at` or `key`.
            key: A key whose slot gets a shard of its own.
            dry_run: If true, nothing is changed.

        Returns:
            A description of the split.

        Raises:
            OperationRefused: The split is not possible now. The message gives the reason and the next step.
        """
        request = _split_request(topic, shard, [_checked_slot(slot) for slot in _listed("at", at)], parts, key)
        if shard is None and (request.at_slots or key is not None):
            slot = min(request.at_slots) if key is None else slot_of(request.key.encode())
            request.shard_id = await self._open_shard(topic, slot)
        if dry_run or not request.shard_id:
            request.dry_run = True
            planned = await self._ask("SplitShard", request, admin_pb2.SplitShardResponse)
            if dry_run:
                return reshard_description(request.topic, planned.cut)
            # Pin the shard id: if the request is retried, a different shard may be the busiest by then.
            request.shard_id = planned.cut.parents[0].shard_id
            request.dry_run = False
        request.mark = os.urandom(MARK_BYTES)
        done = await self._call("SplitShard", request, admin_pb2.SplitShardResponse)
        return reshard_description(request.topic, done.cut)

    async def merge(self, topic: str, shards: Iterable[int], *, dry_run: bool = False) -> CutDescription:
        """Merges adjacent shards while they are in use. This is the inverse of `split`.

        Cancelling the call does not stop the merge.

        Args:
            topic: The topic name.
            shards: The ids of two or more adjacent shards.
            dry_run: If true, nothing is changed.

        Returns:
            A description of the merge.

        Raises:
            OperationRefused: The merge is not possible now. The message gives the reason and the next step.
        """
        shard_ids = [_checked_number("shard", shard) for shard in _listed("shards", shards)]
        if not shard_ids:
            raise InvalidArgument("shards is empty: pass two or more adjacent shards")
        request = admin_pb2.MergeShardsRequest(
            topic=full_topic(topic),
            shard_ids=shard_ids,
            mark=os.urandom(MARK_BYTES),
            dry_run=dry_run,
        )
        done = await self._call("MergeShards", request, admin_pb2.MergeShardsResponse)
        return reshard_description(request.topic, done.cut)

    async def policy(
        self,
        topic: str,
        *,
        unset: Iterable[str] = (),
        dry_run: bool = False,
        allow_drop: bool = False,
        **values: Unpack[PolicyValues],
    ) -> PolicyDescription:
        """Reads or changes the topic's policy, which controls automatic splits and merges, and retention.

        Args:
            topic: The topic name.
            unset: The names of settings to remove.
            dry_run: If true, nothing is changed.
            allow_drop: Confirms a TTL, a quota or an expiry of subscriptions that drops unacknowledged messages.
            **values: The settings to change. `PolicyDescription` explains each setting.

        Returns:
            The policy that applies to the topic after the changes.

        Raises:
            OperationRefused: `allow_drop` is missing. Nothing was changed.
        """
        return await self._policy("topic", full_topic(topic), values, unset, dry_run, allow_drop)

    async def redrive(
        self,
        dead_topic: str,
        *,
        to: str | None = None,
        count: int | None = None,
        reason: str | None = None,
        ids: Iterable[MessageId | str] | MessageId | str | None = None,
        rate: float | str | None = None,
        dry_run: bool = False,
        progress: Callable[[int], None] | None = None,
    ) -> Redriven:
        """Republishes dead letters to the topics where they failed.

        Each message is delivered only to the subscription in which it failed, and not to the topic's other
        subscriptions.

        Each message is published to a target once, even if the call is interrupted and repeated. The redrive stops at
        the first message that cannot be published. Messages that are not selected keep waiting.

        Args:
            dead_topic: The dead letter topic.
            to: A different target topic. All of its subscriptions receive the messages.
            count: How many of the oldest selected messages to republish. None means all that are stored now.
            reason: Selects the messages whose property `dead-letter.reason` contains this text.
            ids: Selects the messages that have these ids in the dead letter topic.
            rate: The maximum rate of publishing, as a number per second or as a text such as "20/s".
            dry_run: If true, nothing is changed.
            progress: Is called with the number of messages that have been republished so far.

        Returns:
            A summary of the republished messages.

        Raises:
            TopicNotFound: A topic does not exist.
            SubscriptionNotFound: The subscription in which a message failed no longer exists.
            MessageTooLarge: A message is too large to publish.
            InvalidArgument: No waiting dead letter has one of the ids. Nothing was republished.
        """
        from magnetar.client._admin.redrive import Redriving, Selection

        async def skip(request: admin_pb2.SkipMessagesRequest) -> admin_pb2.SkipMessagesResponse:
            return await self._call("SkipMessages", request, admin_pb2.SkipMessagesResponse)

        selection = Selection(reason, ids)
        return await Redriving(
            self._client, skip, dead_topic, to, count, selection, rate=rate, dry_run=dry_run, progress=progress
        ).run()

    async def _open_shard(self, topic: str, slot: int) -> int:
        """Returns the id of the open shard that contains the slot, or 0 if there is none."""
        shards = (await self.describe(topic)).shards
        return next((s.shard for s in shards if s.state == "OPEN" and s.slots[0] <= slot <= s.slots[1]), 0)


def _check_count(kind: str, count: int) -> None:
    most = PARTITIONS_MAX if kind == "partitions" else SHARDS_MAX
    if not 1 <= count <= most:
        raise InvalidArgument(f"a topic must have 1 to {most} {kind} ({kind}=`{count}`)")


def _split_request(
    topic: str, shard: int | None, at: list[int], parts: int, key: str | bytes | None
) -> admin_pb2.SplitShardRequest:
    """Builds a split request. Raises InvalidArgument if the arguments are invalid or conflict."""
    if not isinstance(key, str | bytes | None):
        raise InvalidArgument(f"a key must be str or bytes (type=`{type(key).__name__}`)")
    text = readable_key(key) if isinstance(key, bytes) else key
    if isinstance(text, bytes):
        slot = slot_of(text)
        raise InvalidArgument(f"the key is not UTF-8: split at its slot, at=({slot}, {slot + 1})")
    if (bool(at), key is not None, parts != 2).count(True) > 1:
        raise InvalidArgument(
            "a shard can be split at slots, into a number of parts, or around a key: choose one of these"
        )
    request = admin_pb2.SplitShardRequest(topic=full_topic(topic), at_slots=at, key=text)
    if shard is not None:
        request.shard_id = _checked_number("shard", shard)
    if not at and key is None:
        request.parts = _checked_number("parts", parts)
    return request


def _listed(name: str, numbers: Iterable[int]) -> list[int]:
    if not isinstance(numbers, Iterable):
        raise InvalidArgument(f"{name} must be a list of numbers ({name}=`{numbers}`)")
    return list(numbers)


def _checked_slot(slot: int) -> int:
    if not isinstance(slot, int) or not 0 <= slot < SLOTS:
        raise InvalidArgument(f"a slot must be a number from 0 to {SLOTS - 1} (slot=`{slot}`)")
    return slot


def _checked_number(name: str, number: int) -> int:
    """Validates a positive number. Shard ids are 64-bit values, because a metadata restore skips billions of ids."""
    bits = 63 if name == "shard" else 31
    if not isinstance(number, int) or not 0 < number < 1 << bits:
        raise InvalidArgument(f"{name} must be a positive number below 2^{bits} ({name}=`{number}`)")
    return number


class Namespaces(_PolicyScope):
    """Manages the settings shared by the topics of a namespace. A namespace is named `tenant/namespace`."""

    async def policy(
        self,
        namespace: str,
        *,
        unset: Iterable[str] = (),
        dry_run: bool = False,
        allow_drop: bool = False,
        **values: Unpack[PolicyValues],
    ) -> PolicyDescription:
        """Reads or changes the namespace's policy, in the same way as `topics.policy`.

        A setting applies to every topic in the namespace that does not override it.
        """
        return await self._policy("namespace", checked_namespace(namespace), values, unset, dry_run, allow_drop)


class Subscriptions(GroupOffsetCalls, ControlCalls):
    """Manages the subscriptions of a topic.

    Every method raises TopicNotFound if the topic does not exist. Methods that take a subscription name, except
    `create`, also raise SubscriptionNotFound.
    """

    async def create(
        self,
        topic: str,
        subscription: str,
        *,
        type: SubscriptionType | None = None,
        start: Position = UNFINISHED,
        where: Where | None = None,
    ) -> None:
        """Creates a subscription, which is durable when the call returns.

        Args:
            topic: The topic name.
            subscription: The subscription name.
            type: "stream" or "queue". If None, the first consumer determines the type.
            start: Where the subscription starts: UNFINISHED, EARLIEST, LATEST or a time.
            where: The subscription's filter, which `set_filter` can replace. See `Client.stream_consumer`.

        Raises:
            AlreadyExists: The subscription exists.
            NotPrimary: The subscription would be replicated, and this cluster is the standby.
        """
        await self._create(topic, subscription, type, start, is_local=False, where=where)

    async def _create(
        self,
        topic: str,
        subscription: str,
        type: SubscriptionType | None,
        start: Position,
        *,
        is_local: bool,
        where: Where | None = None,
    ) -> None:
        """Like `create`. Geo-replication leaves out a local subscription, whatever the topic's policy says."""
        if type not in SUBSCRIPTION_TYPES:
            raise InvalidArgument(f"the type of a subscription must be stream or queue (type=`{type}`)")
        request = admin_pb2.CreateSubscriptionRequest(
            topic=full_topic(topic),
            subscription=checked_name("subscription", subscription),
            type=SUBSCRIPTION_TYPES[type],
            start=_checked_start(start),
            mark=os.urandom(MARK_BYTES),
            local=is_local,
            where=filter_to_messages(checked_filter(where)),
        )
        if request.start.unfinished:
            await check_default_start(self._brokers(), request.topic, request.subscription)
        await self._call("CreateSubscription", request, admin_pb2.CreateSubscriptionResponse)

    async def list(self, topic: str, *, open_only: bool = False) -> builtins.list[SubscriptionSummary]:
        """Returns a summary of each of the topic's subscriptions.

        Args:
            topic: The topic name.
            open_only: If true, idle shards are not opened. Idle shards whose metadata records have no message count are
                reported in `uncounted_shards`.
        """
        request = admin_pb2.ListSubscriptionsRequest(topic=full_topic(topic), open_only=open_only)
        response = await self._ask("ListSubscriptions", request, admin_pb2.ListSubscriptionsResponse)
        return [
            SubscriptionSummary(
                s.subscription,
                subscription_type(s.type),
                s.backlog_messages,
                s.consumers,
                s.uncounted_shards,
                where_of(s.where),
                **controls_of(s.controls),
            )
            for s in response.subscriptions
        ]

    async def search(self, contains: str = "", *, skip: int = 0, count: int = 100) -> SubscriptionMatches:
        """Finds subscriptions and Kafka consumer groups in all topics on which the client has a permission.

        Args:
            contains: Text that the subscription name or the topic name must contain, ignoring case.
            skip: The number of matches to omit, for reading later pages.
            count: The maximum number of matches to return, up to 1,000.
        """
        request = admin_pb2.SearchSubscriptionsRequest(
            contains=contains, skip=skip and _checked_number("skip", skip), limit=_checked_number("count", count)
        )
        response = await self._ask("SearchSubscriptions", request, admin_pb2.SearchSubscriptionsResponse)
        return subscription_matches(response)

    async def describe(
        self, topic: str, subscription: str, *, open_only: bool = False, by_key: bool = False
    ) -> SubscriptionDescription:
        """Returns the subscription's positions and consumers and, if nothing is being delivered, the reason.

        Args:
            topic: The topic name.
            subscription: The subscription name.
            open_only: As in `list`.
            by_key: If true, the result has the keys with the largest backlog in a queue. The brokers read up to 64 MiB
                of its messages for that, which takes up to about two seconds.
        """
        request = admin_pb2.DescribeSubscriptionRequest(
            topic=full_topic(topic),
            subscription=subscription,  # Not validated: a Kafka consumer group can have any name.
            open_only=open_only,
            by_key=by_key,
        )
        ask = self._call if by_key else self._ask  # A second broker would only repeat a slow count.
        response = await ask("DescribeSubscription", request, admin_pb2.DescribeSubscriptionResponse)
        return subscription_description(response.subscription)

    async def explain(self, topic: str, subscription: str | None = None, *, open_only: bool = False) -> Sequence[Cause]:
        """Explains why a subscription receives no messages.

        Args:
            topic: The topic name.
            subscription: The subscription name. If None, the result covers all subscriptions of the topic, and begins
                with the causes that prevent producers from storing messages.
            open_only: If true, idle shards are not opened.

        Returns:
            The causes, most likely first. The result is empty if messages are being delivered.
        """
        request = admin_pb2.ExplainSubscriptionRequest(topic=full_topic(topic), open_only=open_only)
        if subscription is not None:
            request.subscription = checked_name("subscription", subscription)
        return causes((await self._ask("ExplainSubscription", request, admin_pb2.ExplainSubscriptionResponse)).causes)

    async def peek(
        self, topic: str, subscription: str, *, state: MessageState | None = None, count: int = 10
    ) -> Sequence[PeekedMessage]:
        """Returns the first unacknowledged messages, ordered by shard and offset, without changing the subscription.

        Args:
            topic: The topic name.
            subscription: The subscription name.
            state: Selects messages that are "waiting", "pending" (held by a consumer) or "delayed". None selects all.
            count: The maximum number of messages.
        """
        request = admin_pb2.PeekSubscriptionRequest(
            topic=full_topic(topic),
            subscription=checked_name("subscription", subscription),
            state=state_code(state),
        )
        left, found = _checked_number("count", count), []
        while left > 0:
            request.limit = min(left, PAGE_SIZE)
            page = await self._ask("PeekSubscription", request, admin_pb2.PeekSubscriptionResponse)
            found += [message for batch in page.batches for message in peeked_messages(request.topic, batch)]
            left = count - len(found)
            if not page.more or not page.batches:
                break
            last = page.batches[-1]
            request.shard_id, request.first_offset = last.shard_id, last.first_offset + last.messages[-1].index + 1
        return found

    async def locate(self, id: MessageId | str) -> MessageLocation:
        """Returns a message's topic and the message's state in each subscription, except Kafka consumer groups.

        Raises:
            TopicNotFound: No topic has the message's shard.
            InvalidArgument: The shard does not contain the message yet.
        """
        id = parsed_id(id)
        request = admin_pb2.LocateMessageRequest(shard_id=id.shard, offset=start_position(id).offset)
        return message_location(id, await self._ask("LocateMessage", request, admin_pb2.LocateMessageResponse))

    async def skip(
        self,
        topic: str,
        subscription: str,
        *,
        count: int | None = None,
        until: datetime | str | None = None,
        id: MessageId | str | None = None,
        dry_run: bool = False,
    ) -> SkipResult:
        """Acknowledges messages so that no consumer has to process them. The change is stored when the call returns.

        Pass exactly one of `count`, `until` and `id`. If a queue worker is handling one of the messages, its `async
        def` handler is cancelled, and a thread can ask `message.skipped`. Other consumers may still process what they
        have received.

        Args:
            topic: The topic name.
            subscription: The subscription name, or "~geo" to leave the batch with the message `id` out of
                geo-replication.
            count: Skips this many of the oldest messages, spread over the shards in proportion to their backlog.
            until: Skips the messages that were published before this time.
            id: Skips one message.
            dry_run: If true, nothing is changed.

        Returns:
            The number of skipped messages. With `id`, its `state` is "waiting", "running" or "finished".
        """
        return (await self._skip(topic, subscription, count, until, id, dry_run=dry_run, needs_ranges=False))[0]

    async def _skip(
        self,
        topic: str,
        subscription: str,
        count: int | None,
        until: datetime | str | None,
        id: MessageId | str | None,
        *,
        dry_run: bool,
        needs_ranges: bool = True,
    ) -> tuple[SkipResult, Sequence[admin_pb2.OffsetRange]]:
        """Also returns the requested ranges. Those of the response would lack what an earlier attempt has skipped."""
        name = subscription if subscription == LINK else checked_name("subscription", subscription)
        request = admin_pb2.SkipMessagesRequest(topic=full_topic(topic), subscription=name, dry_run=dry_run)
        if [count, until, id].count(None) != 2:
            raise InvalidArgument("select the messages to skip with exactly one of count, until and id")
        if until is not None:
            request.before_us = to_microseconds(until)
        elif id is not None:
            request.shard_id, request.offset = parsed_id(id).shard, start_position(id).offset
            request.is_listed = needs_ranges
        elif count is not None:
            request.count = _checked_number("count", count)
        if not dry_run and (count is not None or (until is not None and needs_ranges)):
            # Resolve the request to offset ranges, so that a retried request does not skip further messages.
            request.dry_run = True
            planned = await self._ask("SkipMessages", request, admin_pb2.SkipMessagesResponse)
            if not planned.messages:
                return SkipResult._of(planned), ()
            request.ClearField("what")
            request.ranges.extend(planned.ranges)
            request.dry_run = False
        skipped = await self._call("SkipMessages", request, admin_pb2.SkipMessagesResponse)
        return SkipResult._of(skipped), request.ranges if id is None and not dry_run else skipped.ranges

    async def seek(
        self, topic: str, subscription: str, position: Position, *, dry_run: bool = False
    ) -> tuple[CursorDescription, ...]:
        """Moves the subscription to a position.

        Args:
            topic: The topic name.
            subscription: The subscription name.
            position: The new position. A MessageId moves only the cursor of its own shard.
            dry_run: If true, nothing is changed.

        Returns:
            The new cursor positions, which are durable.
        """
        request = admin_pb2.SeekSubscriptionRequest(
            topic=full_topic(topic),
            subscription=checked_name("subscription", subscription),
            position=start_position(position),
            shard_id=shard_of(position) or 0,
            dry_run=dry_run,
            mark=os.urandom(MARK_BYTES),
        )
        response = await self._call("SeekSubscription", request, admin_pb2.SeekSubscriptionResponse)
        return tuple(cursor_description(cursor) for cursor in response.shards)

    async def set_filter(
        self, topic: str, subscription: str, where: Where | None, *, allow_drop: bool = False, dry_run: bool = False
    ) -> Mapping[str, tuple[str, ...]] | None:
        """Replaces the subscription's filter, and keeps its position.

        The new filter applies to the backlog and to all later messages. Messages that were skipped stay skipped.
        Consumers that name a former filter keep running, and receive only the messages that match both filters.

        Args:
            topic: The topic name.
            subscription: The subscription name.
            where: The new filter, or None to remove the filter. See `Client.stream_consumer`.
            allow_drop: Confirms a filter that rejects some messages which the present one accepts.
            dry_run: If true, the request is only checked.

        Returns:
            The filter that the subscription had, or None if it had none.

        Raises:
            OperationRefused: The filter needs `allow_drop`.
            NotPrimary: The subscription is replicated, and this cluster is the standby.
        """
        request = admin_pb2.SetFilterRequest(
            topic=full_topic(topic),
            subscription=checked_name("subscription", subscription),
            where=filter_to_messages(checked_filter(where)),
            allow_drop=allow_drop,
            dry_run=dry_run,
        )
        return where_of((await self._call("SetFilter", request, admin_pb2.SetFilterResponse)).before)

    async def delete(self, topic: str, subscription: str, *, dry_run: bool = False) -> SubscriptionDeletion:
        """Deletes the subscription. Messages that were retained only for this subscription are deleted later."""
        name = checked_name("subscription", subscription)
        request = admin_pb2.DeleteSubscriptionRequest(topic=full_topic(topic), subscription=name, dry_run=dry_run)
        response = await self._call("DeleteSubscription", request, admin_pb2.DeleteSubscriptionResponse)
        return SubscriptionDeletion(name, response.backlog_messages)


class Ledgers(LedgerVerifier):
    """Inspects and recovers ledgers, which are identified by id."""

    async def list(self, topic: str | None = None) -> builtins.list[LedgerDescription]:
        """Returns all ledgers, or the ledgers of one topic, in ascending order of id."""
        ledgers: list[LedgerDescription] = []
        more = True
        while more:
            request = admin_pb2.AdminServiceListLedgersRequest(
                topic="" if topic is None else full_topic(topic),
                after=ledgers[-1].ledger if ledgers else 0,
                limit=PAGE_SIZE,
            )
            page = await self._ask("ListLedgers", request, admin_pb2.AdminServiceListLedgersResponse)
            ledgers += [ledger_description(ledger) for ledger in page.ledgers]
            more = page.more and bool(page.ledgers)
        return ledgers

    async def describe(self, ledger: int) -> LedgerDescription:
        """Returns a description of one ledger. Raises LedgerNotFound if it does not exist."""
        _checked_ledger(ledger)
        request = admin_pb2.DescribeLedgerRequest(ledger_id=ledger)
        response = await self._ask("DescribeLedger", request, admin_pb2.DescribeLedgerResponse)
        return ledger_description(response.ledger)

    async def verify(self, ledger: int) -> LedgerVerification:
        """Compares the replicas of a closed ledger, using the checksums of all entries on every bookie that must store
        them.

        Raises:
            LedgerNotFound: The ledger does not exist or is not closed.
        """
        return await self._verify_ledger(ledger)

    async def recover(self, ledger: int, *, accept_loss: bool = False) -> LedgerLoss:
        """Reports the data that a ledger has lost permanently, and optionally accepts the loss.

        Args:
            ledger: The ledger id.
            accept_loss: If true, the ledger continues without the lost data. Otherwise nothing is changed.

        Raises:
            LedgerNotFound: The ledger does not exist.
            OperationRefused: A bookie that may have the entries is not responding.
        """
        _checked_ledger(ledger)
        request = admin_pb2.RecoverLedgerRequest(ledger_id=ledger, accept_loss=accept_loss)
        return ledger_loss(ledger, await self._call("RecoverLedger", request, admin_pb2.RecoverLedgerResponse))


def _checked_start(position: Position) -> metadata_pb2.StartPosition:
    """Converts the start of a new subscription. The start applies to all shards, so it cannot be a message id."""
    if shard_of(position) is not None:
        raise InvalidArgument(
            "a subscription can only be created at EARLIEST, LATEST or a time: use seek() to go to a message"
        )
    return start_of_subscription(position)


def _checked_ledger(ledger: int) -> None:
    if not 0 < ledger < 1 << 64:
        raise InvalidArgument(f"a ledger id must be a positive number below 2^64 (ledger=`{ledger}`)")


class BrokerServers(AdminCalls):
    """Manages the cluster's brokers."""

    async def list(self) -> builtins.list[BrokerDescription]:
        """Returns all running brokers, ordered by id."""
        response = await self._ask("ListBrokers", admin_pb2.ListBrokersRequest(), admin_pb2.ListBrokersResponse)
        return [
            BrokerDescription(b.broker_id, b.address, b.shards, b.http_address, b.version, broker_state(b.state))
            for b in response.brokers
        ]

    async def crashed(self) -> tuple[DownServer, ...]:
        """Returns the brokers that stopped without shutting down during the last day, and have not returned."""
        response = await self._ask("ListBrokers", admin_pb2.ListBrokersRequest(), admin_pb2.ListBrokersResponse)
        return tuple(map(down_server, response.crashed))

    async def forget(self, broker: str, *, dry_run: bool = False) -> bool:
        """Stops reporting a crashed broker that will not return.

        Returns:
            Whether the broker was reported as crashed.

        Raises:
            OperationRefused: The broker is running.
        """
        request = admin_pb2.ForgetBrokerRequest(broker_id=broker, dry_run=dry_run)
        return (await self._call("ForgetBroker", request, admin_pb2.ForgetBrokerResponse)).was_crashed

    async def describe(self, broker: str, *, count: int = 20) -> BrokerDetails:
        """Returns a broker's traffic, its settings, and its `count` busiest shards (at most 1,000).

        Raises:
            OperationRefused: No running broker has this id.
        """
        request = admin_pb2.DescribeBrokerRequest(broker_id=broker, limit=_checked_number("count", count))
        return broker_details(broker, await self._ask("DescribeBroker", request, admin_pb2.DescribeBrokerResponse))

    async def drain(self, broker: str, *, dry_run: bool = False) -> BrokerDrain:
        """Hands off the broker's shards one at a time. The broker gets no new shards, even after a restart.

        Clients see no errors. The drain is complete when `list` shows no shards for the broker.

        Args:
            broker: The broker id.
            dry_run: If true, nothing is changed.

        Raises:
            OperationRefused: The broker is unknown, or no other broker can take its shards.
        """
        request = admin_pb2.DrainBrokerRequest(broker_id=broker, dry_run=dry_run)
        response = await self._ask("DrainBroker", request, admin_pb2.DrainBrokerResponse)
        return BrokerDrain(broker, response.shards, {share.broker_id: share.shards for share in response.shares})

    async def undrain(self, broker: str, *, dry_run: bool = False) -> bool:
        """Allows the broker to own shards again.

        Returns:
            Whether the broker was being drained.

        Raises:
            OperationRefused: The cluster rejected the request.
        """
        request = admin_pb2.UndrainBrokerRequest(broker_id=broker, dry_run=dry_run)
        return (await self._call("UndrainBroker", request, admin_pb2.UndrainBrokerResponse)).was_draining


def _period(name: str, value: Duration) -> float:
    seconds = seconds_of(value)
    if seconds is None or not 0 <= seconds <= 7 * 24 * 3600:
        raise InvalidArgument(f'{name} must be a period of at most 7 days, such as "2h" ({name}=`{value}`)')
    return seconds


class BookieServers(AdminCalls):
    """Manages the cluster's bookies (storage nodes)."""

    async def list(self) -> builtins.list[BookieDescription]:
        """Returns all bookies that are running or have ever stored data, ordered by id."""
        response = await self._ask("ListBookies", admin_pb2.ListBookiesRequest(), admin_pb2.ListBookiesResponse)
        return [bookie_description(bookie) for bookie in response.bookies]

    async def drain(self, bookie: str, *, dry_run: bool = False) -> BookieOrder:
        """Empties a running bookie: the bookie gets no new ledgers, and its replicas move to other bookies.

        The call returns immediately. Use `list` to see how many ledgers remain.

        Args:
            bookie: The bookie id.
            dry_run: If true, nothing is changed.

        Raises:
            OperationRefused: There are too few other bookies.
        """
        request = repair_pb2.DrainBookieRequest(bookie_id=bookie, dry_run=dry_run)
        response = await self._call("DrainBookie", request, repair_pb2.DrainBookieResponse)
        return BookieOrder(bookie, response.changed, response.ledgers, response.warning)

    async def in_rack(self, rack: str) -> tuple[BookieDescription, ...]:
        """Returns the bookies of a rack, including lost ones. Raises OperationRefused if there are none."""
        known = await self.list()
        if found := tuple(one for one in known if rack and one.rack == rack):
            return found
        racks = ", ".join(sorted({one.rack for one in known} - {""}))
        raise OperationRefused(
            f"no bookie is in this rack: see `magnetar bookies list` (rack=`{rack}` racks=`{racks}`)"
        )

    async def drain_rack(self, rack: str, *, dry_run: bool = False) -> tuple[BookieOrder, ...]:
        """Drains all bookies that a rack has now, or none of them.

        Args:
            rack: The name of the rack.
            dry_run: If true, nothing is changed.

        Returns:
            The result for each bookie. All have the same `warning`.

        Raises:
            OperationRefused: The rack has no bookie, or the other racks have too few bookies or too little space.
            InvalidArgument: The rack has more than 32 bookies.
        """
        found = await self.in_rack(rack)
        request = repair_pb2.DrainBookieRequest(bookie_ids=[one.id for one in found], dry_run=dry_run)
        response = await self._call("DrainBookie", request, repair_pb2.DrainBookieResponse)
        return tuple(BookieOrder(one.id, not one.draining, one.ledgers, response.warning) for one in found)

    async def undrain(self, bookie: str, *, dry_run: bool = False) -> BookieOrder:
        """Stops a drain. The bookie keeps its remaining ledgers and gets new ledgers again."""
        request = repair_pb2.UndrainBookieRequest(bookie_id=bookie, dry_run=dry_run)
        response = await self._call("UndrainBookie", request, repair_pb2.UndrainBookieResponse)
        return BookieOrder(bookie, response.changed, response.ledgers)

    async def cordon(self, bookie: str, *, dry_run: bool = False) -> BookieOrder:
        """Keeps new data off a bookie while other bookies can take it. The bookie keeps and serves what it has.

        The cordon lasts until `uncordon`, also across restarts. The result has a warning if too few bookies, racks or
        hosts are left.

        Args:
            bookie: The bookie id.
            dry_run: If true, nothing is changed.

        Raises:
            OperationRefused: There is no such bookie.
        """
        return (await self._cordon([bookie], dry_run))[0]

    async def cordon_rack(self, rack: str, *, dry_run: bool = False) -> tuple[BookieOrder, ...]:
        """Cordons all bookies that a rack has now (at most 32), or none. All results have the same `warning`."""
        return await self._cordon([one.id for one in await self.in_rack(rack)], dry_run)

    async def uncordon(self, bookie: str, *, dry_run: bool = False) -> BookieOrder:
        """Ends a cordon, so that the bookie receives new data again."""
        return (await self._uncordon([bookie], dry_run))[0]

    async def uncordon_rack(self, rack: str, *, dry_run: bool = False) -> tuple[BookieOrder, ...]:
        """Ends the cordons of all bookies of a rack, which may have at most 32."""
        return await self._uncordon([one.id for one in await self.in_rack(rack)], dry_run)

    async def _cordon(self, bookies: Sequence[str], dry_run: bool) -> tuple[BookieOrder, ...]:
        request = repair_pb2.CordonBookiesRequest(bookie_ids=bookies, dry_run=dry_run)
        found = await self._call("CordonBookies", request, repair_pb2.CordonBookiesResponse)
        return tuple(BookieOrder(name, name in found.changed, found.ledgers[name], found.warning) for name in bookies)

    async def _uncordon(self, bookies: Sequence[str], dry_run: bool) -> tuple[BookieOrder, ...]:
        request = repair_pb2.UncordonBookiesRequest(bookie_ids=bookies, dry_run=dry_run)
        found = await self._call("UncordonBookies", request, repair_pb2.UncordonBookiesResponse)
        return tuple(BookieOrder(name, name in found.changed, found.ledgers[name], "") for name in bookies)

    async def decommission(self, bookie: str, *, dry_run: bool = False) -> None:
        """Removes a bookie that has stopped and has no ledgers. Raises OperationRefused if it still has ledgers."""
        request = repair_pb2.DecommissionBookieRequest(bookie_id=bookie, dry_run=True)
        await self._ask("DecommissionBookie", request, repair_pb2.DecommissionBookieResponse)
        if dry_run:
            return
        request.dry_run = False
        try:
            await self._call("DecommissionBookie", request, repair_pb2.DecommissionBookieResponse)
        except OperationRefused:
            # The bookie existed during the dry run. If it is gone now, an earlier attempt of this request may have
            # removed it, and that attempt's response was lost.
            if any(one.id == bookie for one in await self.list()):
                raise

    async def maintenance(self, bookie: str, duration: Duration, *, dry_run: bool = False) -> BookieMaintenance:
        """Makes repair wait for the bookie, so that it can be stopped without its data being copied elsewhere.

        Repair does not wait if one of the bookie's ledgers loses another copy and has fewer than two left.

        Args:
            bookie: The bookie id.
            duration: How long the maintenance lasts from now on, such as "2h", up to 7 days. 0 ends it.
            dry_run: If true, nothing is changed.

        Raises:
            InvalidArgument: The duration is invalid.
            OperationRefused: The bookie is unknown.
        """
        seconds = _period("duration", duration)
        request = repair_pb2.SetMaintenanceRequest(bookie_id=bookie, duration_s=seconds, dry_run=dry_run)
        response = await self._call("SetMaintenance", request, repair_pb2.SetMaintenanceResponse)
        until = from_microseconds(response.until_us) if response.until_us else None
        return BookieMaintenance(bookie, until, response.warning)

    async def forget_disk(self, bookie: str, *, dry_run: bool = False) -> int:
        """Allows a bookie whose disk is permanently lost to start once with an empty directory in its place.

        Returns:
            The number of ledgers that the bookie will copy from other bookies.

        Raises:
            OperationRefused: The bookie is running.
        """
        request = repair_pb2.ForgetDiskRequest(bookie_id=bookie, dry_run=dry_run)
        return (await self._call("ForgetDisk", request, repair_pb2.ForgetDiskResponse)).ledgers

    async def last_copies(self, bookie: str) -> int:
        """Returns how many ledgers of a stopped bookie have entries that no running bookie stores.

        Raises:
            OperationRefused: The bookie is running.
        """
        request = repair_pb2.ForgetDiskRequest(bookie_id=bookie, dry_run=True)
        return (await self._call("ForgetDisk", request, repair_pb2.ForgetDiskResponse)).last_copies


class Cluster(_PolicyScope):
    """Inspects and configures the cluster as a whole."""

    async def health(self, *, fresh: bool = False) -> ClusterHealth:
        """Returns the health of all ledgers and shards, based on their metadata records.

        Args:
            fresh: Whether to read all records, even in a large cluster whose brokers cache them.
        """
        request = admin_pb2.ClusterHealthRequest(fresh=fresh)
        response = await self._ask("ClusterHealth", request, admin_pb2.ClusterHealthResponse)
        return ClusterHealth(
            response.healthy,
            response.brokers,
            response.bookies,
            response.under_replicated_ledgers,
            response.unavailable_shards,
            tuple(response.problems),
            tuple(response.notices),
            tuple(map(health_finding, response.findings)),
            tuple(map(health_incident, response.incidents)),
            response.cache_age_s if response.HasField("cache_age_s") else None,
            tuple(map(down_server, response.down)),
            cluster_overview(response.overview) if response.HasField("overview") else None,
            copy_shortfall(response),
        )

    async def check_ports(self) -> PortCheck:
        """Makes every broker connect to all other servers, and connects to the brokers' ports for clients."""
        response = await self._ask("CheckPorts", admin_pb2.CheckPortsRequest(), admin_pb2.CheckPortsResponse)
        own = await try_client_ports(response.client_ports, self._brokers().tls)
        relayed = await try_relays(own, self._brokers())
        return port_check([*response.attempts, *own], dict(response.silent_brokers), relayed)

    async def repair(
        self,
        *,
        enabled: bool | None = None,
        delay: float | None = None,
        throttle: Throttle | None = None,
        forget_unknown: bool = False,
        keep_deleted: Duration | None = None,
        dry_run: bool = False,
    ) -> RepairStatus:
        """Applies any given repair settings to the whole cluster, and returns the repair status.

        Args:
            enabled: If false, no new copies are started.
            delay: Seconds to wait before a single lost bookie is replaced.
            throttle: The copy rate limit of each bookie, in bytes per second. "auto" lifts the limit, so that bookies
                copy as fast as their clients permit.
            forget_unknown: Applies after the metadata was restored from a backup. If true, bookies delete the ledgers
                that the restored metadata does not list.
            keep_deleted: How long all bookies keep deleted data, which a restore from a metadata backup may need.
            dry_run: If true, nothing is changed.
        """
        request = repair_pb2.ConfigureRepairRequest(
            delay_s=delay,
            bytes_per_s=rate_of(throttle, BOOKIE_THROTTLE_DEFAULT),
            adaptive=throttle == AUTO,
            forget_unknown=forget_unknown,
            dry_run=dry_run,
        )
        if enabled is not None:
            request.enabled = enabled
        if keep_deleted is not None:
            request.keep_deleted_s = math.ceil(_period("keep_deleted", keep_deleted))
        response = await self._call("ConfigureRepair", request, repair_pb2.ConfigureRepairResponse)
        return repair_status(response)

    async def undo_window(
        self, *, period: Duration | None = None, disk_share: float | None = None, dry_run: bool = False
    ) -> UndoWindow:
        """Returns how far back topics can be restored, after changing the given settings.

        Args:
            period: How long bookies keep deleted data while they have the space, up to 7 days. 0 turns undo off.
            disk_share: The fraction of each disk that the deleted data may fill, up to 0.5.
            dry_run: If true, nothing is changed.

        """
        if disk_share is not None and type(disk_share) not in (int, float):
            raise InvalidArgument(f"disk_share must be a number, such as 0.1 (disk_share=`{disk_share!r:.40}`)")
        period_s = None if period is None else math.ceil(_period("period", period))
        request = undo_pb2.ConfigureUndoRequest(period_s=period_s, disk_share=disk_share, dry_run=dry_run)
        return undo_window((await self._call("ConfigureUndo", request, undo_pb2.ConfigureUndoResponse)).window)

    async def check_rollout(self, *, bookies: int | None = None) -> tuple[str, ...]:
        """Checks whether a rolling restart of the servers, such as an upgrade, is safe now.

        Args:
            bookies: The number of bookies that remain, if the rollout removes some. Bookie ids are assumed to end in 0,
                1, 2 and so on, as in a Kubernetes StatefulSet. With `bookies=3`, the bookies whose ids end in 3 or a
                higher number are removed.

        Returns:
            The blockers, each with its remedy. The result is empty if the restart is safe.
        """
        found = await self._ask("ListBookies", admin_pb2.ListBookiesRequest(), admin_pb2.ListBookiesResponse)
        brokers = await self._ask("ListBrokers", admin_pb2.ListBrokersRequest(), admin_pb2.ListBrokersResponse)
        return (
            *metadata_blockers((await self.health()).notices),
            *broker_blockers([one.broker_id for one in brokers.brokers], [one.id for one in brokers.crashed]),
            *rollout_blockers([bookie_description(one) for one in found.bookies], await self.repair(), bookies),
        )

    async def traffic(self, *, count: int = 20, recent: bool = False) -> ClusterTraffic:
        """Returns the `count` busiest topics and the `count` subscriptions that retain the most data.

        Rates are averages over the last few minutes or, with `recent`, over about the last 10 seconds. Idle shards are
        not opened.
        """
        request = admin_pb2.DescribeTrafficRequest(limit=_checked_number("count", count), recent=recent)
        return cluster_traffic(await self._ask("DescribeTraffic", request, admin_pb2.DescribeTrafficResponse))

    async def usage(self, *, count: int = 20, bookie: str | None = None) -> ClusterUsage:
        """Returns the topics that use the most space on bookies. Idle shards are counted without being opened.

        Args:
            count: The maximum number of topics to return, up to 1,000.
            bookie: If set, only the data on this bookie is counted.

        Raises:
            OperationRefused: No bookie has this id.
        """
        request = admin_pb2.DescribeUsageRequest(limit=_checked_number("count", count), bookie_id=bookie)
        return cluster_usage(await self._ask("DescribeUsage", request, admin_pb2.DescribeUsageResponse))

    async def level(self) -> ClusterLevel:
        """Returns the cluster's feature level, its enabled features, and the highest possible level."""
        return _level(await self._ask("ClusterLevel", admin_pb2.ClusterLevelRequest(), admin_pb2.ClusterLevelResponse))

    async def raise_level(self, *, dry_run: bool = False) -> ClusterLevel:
        """Enables all features that every broker supports. Afterwards the cluster cannot be downgraded.

        Raises:
            OperationRefused: A broker must be upgraded first.
        """
        request = admin_pb2.ClusterLevelRequest(raise_it=True, dry_run=dry_run)
        return _level(await self._call("ClusterLevel", request, admin_pb2.ClusterLevelResponse))

    async def policy(
        self,
        *,
        unset: Iterable[str] = (),
        dry_run: bool = False,
        allow_drop: bool = False,
        **values: Unpack[PolicyValues],
    ) -> PolicyDescription:
        """Reads or changes the cluster's policy, in the same way as `topics.policy`.

        A setting applies to every topic unless the topic or its namespace overrides it.
        """
        return await self._policy("cluster", "", values, unset, dry_run, allow_drop)


def _level(response: admin_pb2.ClusterLevelResponse) -> ClusterLevel:
    return ClusterLevel(
        response.level,
        response.possible_level,
        tuple(response.features),
        tuple(response.outdated_brokers),
        tuple(response.outdated_bookies),
    )


class Admin:
    """The admin API, available as `client.admin`."""

    def __init__(self, brokers: Callable[[], Brokers], lifetime: Lifetime, client: RedriveClient) -> None:
        self._brokers, self._lifetime = brokers, lifetime
        self.topics = Topics(brokers, lifetime, client)
        self.namespaces = Namespaces(brokers, lifetime)
        self.subscriptions = Subscriptions(brokers, lifetime)
        self.ledgers = Ledgers(brokers, lifetime)
        self.brokers = BrokerServers(brokers, lifetime)
        self.bookies = BookieServers(brokers, lifetime)
        self.cluster = Cluster(brokers, lifetime)
        self.topics._admin = self.namespaces._admin = self.cluster._admin = self

    @cached_property
    def limits(self) -> Limits:
        """The limits of namespaces and principals."""
        from magnetar.client._admin.limits import Limits

        return Limits(self._brokers, self._lifetime)

    @cached_property
    def transactions(self) -> Transactions:
        """The open transactions."""
        from magnetar.client._admin.transactions import Transactions

        return Transactions(self._brokers, self._lifetime)

    @cached_property
    def tier(self) -> Tier:
        """Tiered storage."""
        from magnetar.client._admin.tier import Tier

        return Tier(self._brokers, self._lifetime)

    @cached_property
    def geo(self) -> Geo:
        """Geo-replication."""
        from magnetar.client._admin.geo import Geo

        return Geo(self._brokers, self._lifetime)

    @cached_property
    def access(self) -> AccessControl:
        """Access control."""
        from magnetar.client._admin.access import AccessControl

        return AccessControl(self._brokers, self._lifetime)

    @cached_property
    def schemas(self) -> Schemas:
        """The schema registry."""
        from magnetar.client._schema.registry import Schemas

        return Schemas(self._brokers, self._lifetime)

    @cached_property
    def rebalance(self) -> Rebalance:
        """Rebalancing."""
        from magnetar.client._admin.rebalance import Rebalance

        return Rebalance(self._brokers, self._lifetime)

    @cached_property
    def definitions(self) -> Definitions:
        """The cluster's definitions as a file."""
        from magnetar.client._admin.definitions.api import Definitions

        return Definitions(self._brokers, self._lifetime, self)
