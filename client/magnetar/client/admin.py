"""Administration, as `client.admin`: topics, subscriptions, access, ledgers, servers, health.

Results are frozen dataclasses: see `_admin/results.py`.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Sequence
from datetime import datetime
from typing import Unpack

from magnetar.client._admin.access import AccessControl
from magnetar.client._admin.causes import Cause, causes
from magnetar.client._admin.ledger_verification import LedgerVerification, LedgerVerifier
from magnetar.client._admin.locate import MessageLocation, message_location
from magnetar.client._admin.peek import MessageState, PeekedMessage, peeked_messages, state_code
from magnetar.client._admin.policies import PolicyCalls, PolicyDescription, PolicyValues
from magnetar.client._admin.rebalance import Rebalance
from magnetar.client._admin.redrive import RedriveClient, Redriving
from magnetar.client._admin.results import (
    SUBSCRIPTION_TYPES,
    BookieDescription,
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
    cursor_description,
    health_finding,
    ledger_description,
    ledger_loss,
    repair_status,
    reshard_description,
    subscription_description,
    subscription_type,
    topic_description,
)
from magnetar.client._admin.results import ConsumerDescription as ConsumerDescription
from magnetar.client._admin.results import CutPart as CutPart
from magnetar.client._admin.results import FragmentDescription as FragmentDescription
from magnetar.client._admin.results import LostBookie as LostBookie
from magnetar.client._admin.results import PastCut as PastCut
from magnetar.client._admin.results import SegmentDescription as SegmentDescription
from magnetar.client._admin.results import ShardDescription as ShardDescription
from magnetar.client._admin.rollout import obstacles
from magnetar.client._admin.traffic import ClusterTraffic, cluster_traffic
from magnetar.client._core.lifetime import Lifetime
from magnetar.client._core.names import checked_name, checked_namespace, full_topic
from magnetar.client._schema.registry import Schemas
from magnetar.client._transport.admin_calls import AdminCalls
from magnetar.client._transport.bootstrap import Brokers
from magnetar.client.errors import InvalidArgument, MagnetarError, OrderRefused
from magnetar.client.message import readable_key, to_microseconds
from magnetar.client.message_id import MessageId
from magnetar.client.positions import LATEST, Position, SubscriptionType, shard_of, start_position
from magnetar.v1 import admin_pb2, metadata_pb2, repair_pb2
from magnetar.wire.slots import SLOTS, slot_of

SHARDS_MAX = 64
PAGE_SIZE = 1000
MARK_BYTES = 16
"""The length of a random value by which brokers recognise a request that is sent again."""


class Topics(PolicyCalls):
    """Topics, by name or as `tenant/namespace/topic`."""

    def __init__(self, brokers: Callable[[], Brokers], lifetime: Lifetime, client: RedriveClient) -> None:
        super().__init__(brokers, lifetime)
        self._client = client

    async def create(
        self, topic: str, *, shards: int | None = None, partitions: int | None = None, dry_run: bool = False
    ) -> TopicDescription:
        """Create a topic with one shard, or with this number, of equal slot ranges. Raises AlreadyExists.

        A topic that appeared with its first use, and has no message yet, is split into them.

        partitions   instead of `shards`: so many, for Kafka clients, which know them by their numbers. They never
                     split or merge, and messages are kept for 7 days unless the topic's policy says otherwise

        If the connection breaks meanwhile, the call is repeated, and AlreadyExists may be about its first attempt.
        """
        if shards is not None and partitions is not None:
            raise InvalidArgument("a topic has a shard for each partition: set shards or partitions")
        kind, count = ("shards", 1 if shards is None else shards) if partitions is None else ("partitions", partitions)
        if not 1 <= count <= SHARDS_MAX:
            raise InvalidArgument(f"a topic must have 1 to {SHARDS_MAX} {kind}: {kind}=`{count}`")
        request = admin_pb2.CreateTopicRequest(topic=full_topic(topic), dry_run=dry_run)
        setattr(request, kind, count)
        response = await self._call("CreateTopic", request, admin_pb2.CreateTopicResponse)
        return topic_description(response.topic)

    async def list(self, prefix: str = "") -> list[str]:
        """The names of all topics, or of those of a `tenant` or `tenant/namespace`, in order."""
        topics: list[str] = []
        more = True
        while more:
            request = admin_pb2.ListTopicsRequest(prefix=prefix, after=topics[-1] if topics else "", limit=PAGE_SIZE)
            page = await self._ask("ListTopics", request, admin_pb2.ListTopicsResponse)
            topics += page.topics
            more = page.more and bool(page.topics)
        return topics

    async def describe(self, topic: str, *, open_only: bool = False) -> TopicDescription:
        """The topic's shards and subscriptions. Raises TopicNotFound.

        open_only   idle shards stay closed, and are described from their records: for programs that look at many topics
        """
        request = admin_pb2.DescribeTopicRequest(topic=full_topic(topic), open_only=open_only)
        response = await self._ask("DescribeTopic", request, admin_pb2.DescribeTopicResponse)
        return topic_description(response.topic)

    async def delete(self, topic: str, *, dry_run: bool = False) -> TopicDeletion:
        """Delete a topic with all its messages. Raises TopicNotFound.

        If the connection breaks meanwhile, the call is repeated, and the error may be about its first attempt. That is
        so for all calls that delete or revoke something.
        """
        name = full_topic(topic)
        request = admin_pb2.DeleteTopicRequest(topic=name, dry_run=dry_run)
        response = await self._call("DeleteTopic", request, admin_pb2.DeleteTopicResponse)
        return TopicDeletion(name, response.shards, response.messages, response.bytes)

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
        """Split a shard while it is in use: producers pause for some milliseconds, and each key keeps its order.

        shard   None: the one with the slots of `at` or `key`, or else the busiest
        at      slots that begin the second part and those after it
        parts   without `at` and `key`: this number of parts, with equal traffic
        key     the slot of this key gets a shard of its own

        Raises OrderRefused with the reason and the next step. Cancelling the call does not stop the split.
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
            # Named from here on: when the request is sent again, another shard may be the busiest.
            request.shard_id = planned.cut.parents[0].shard_id
            request.dry_run = False
        request.mark = os.urandom(MARK_BYTES)
        done = await self._call("SplitShard", request, admin_pb2.SplitShardResponse)
        return reshard_description(request.topic, done.cut)

    async def merge(self, topic: str, shards: Iterable[int], *, dry_run: bool = False) -> CutDescription:
        """Merge neighbouring shards while they are in use: as `split`, the other way round.

        Raises OrderRefused with the reason and the next step. Cancelling the call does not stop the merge.
        """
        shard_ids = [_checked_number("shard", shard) for shard in _listed("shards", shards)]
        if not shard_ids:
            raise InvalidArgument("shards is empty: name two or more neighbours")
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
        **values: Unpack[PolicyValues],
    ) -> PolicyDescription:
        """What applies to the topic: when its shards split and merge by themselves, and what it keeps for how long.

        `values` are changed first, and those that `unset` names are removed. PolicyDescription explains each.
        """
        return await self._configure(values, unset, dry_run, topic=full_topic(topic))

    async def redrive(
        self, dead_topic: str, *, to: str | None = None, count: int | None = None, dry_run: bool = False
    ) -> Redriven:
        """Publish dead letters again, in the topics where they failed. Only the subscription that failed gets them.

        to      another topic, for all its subscriptions
        count   of the oldest; None: all that are there now

        Each goes to a target once, also if the call is interrupted and repeated. One that cannot be published stops it.
        Raises TopicNotFound, SubscriptionNotFound if the one that failed is gone, MessageTooLarge.
        """
        return await Redriving(self._client, dead_topic, to, count, dry_run=dry_run).run()

    async def _open_shard(self, topic: str, slot: int) -> int:
        """The shard that takes messages of this slot."""
        shards = (await self.describe(topic)).shards
        return next((s.shard for s in shards if s.state == "OPEN" and s.slots[0] <= slot <= s.slots[1]), 0)


def _split_request(
    topic: str, shard: int | None, at: list[int], parts: int, key: str | bytes | None
) -> admin_pb2.SplitShardRequest:
    """Raises InvalidArgument."""
    if not isinstance(key, str | bytes | None):
        raise InvalidArgument(f"a key must be str or bytes: type=`{type(key).__name__}`")
    text = readable_key(key) if isinstance(key, bytes) else key
    if isinstance(text, bytes):
        slot = slot_of(text)
        raise InvalidArgument(f"the key is not UTF-8: split at its slot, at=({slot}, {slot + 1})")
    if (bool(at), key is not None, parts != 2).count(True) > 1:
        raise InvalidArgument("a shard is split at slots, or into a number of parts, or for a key: name one of them")
    request = admin_pb2.SplitShardRequest(topic=full_topic(topic), at_slots=at, key=text)
    if shard is not None:
        request.shard_id = _checked_number("shard", shard)
    if not at and key is None:
        request.parts = _checked_number("parts", parts)
    return request


def _listed(name: str, numbers: Iterable[int]) -> list[int]:
    if not isinstance(numbers, Iterable):
        raise InvalidArgument(f"{name} must be a list of numbers: {name}=`{numbers}`")
    return list(numbers)


def _checked_slot(slot: int) -> int:
    if not isinstance(slot, int) or not 0 <= slot < SLOTS:
        raise InvalidArgument(f"a slot is a number from 0 to {SLOTS - 1}: slot=`{slot}`")
    return slot


def _checked_number(name: str, number: int) -> int:
    """Ids of shards have 64 bits: a restore of the metadata skips billions of them."""
    bits = 63 if name == "shard" else 31
    if not isinstance(number, int) or not 0 < number < 1 << bits:
        raise InvalidArgument(f"{name} must be a positive number below 2^{bits}: {name}=`{number}`")
    return number


class Namespaces(PolicyCalls):
    """What topics of a namespace have in common. A namespace is named as `tenant/namespace`."""

    async def policy(
        self,
        namespace: str,
        *,
        unset: Iterable[str] = (),
        dry_run: bool = False,
        **values: Unpack[PolicyValues],
    ) -> PolicyDescription:
        """As `topics.policy`, for all topics of the namespace that have no value of their own."""
        return await self._configure(values, unset, dry_run, namespace=checked_namespace(namespace))


class Subscriptions(AdminCalls):
    """Subscriptions of a topic. All calls raise TopicNotFound; those that name a subscription, except `create`, also
    SubscriptionNotFound."""

    async def create(
        self, topic: str, subscription: str, *, type: SubscriptionType | None = None, start: Position = LATEST
    ) -> None:
        """Create a subscription; it is durable on return. type None: its first consumer decides.

        Raises AlreadyExists.
        """
        if type not in SUBSCRIPTION_TYPES:
            raise InvalidArgument(f"the type of a subscription must be stream or queue: type=`{type}`")
        request = admin_pb2.CreateSubscriptionRequest(
            topic=full_topic(topic),
            subscription=checked_name("subscription", subscription),
            type=SUBSCRIPTION_TYPES[type],
            start=_checked_start(start),
            mark=os.urandom(MARK_BYTES),
        )
        await self._call("CreateSubscription", request, admin_pb2.CreateSubscriptionResponse)

    async def list(self, topic: str, *, open_only: bool = False) -> list[SubscriptionSummary]:
        """The topic's subscriptions.

        open_only   idle shards stay closed. Those whose records do not count the messages are `uncounted_shards`
        """
        request = admin_pb2.ListSubscriptionsRequest(topic=full_topic(topic), open_only=open_only)
        response = await self._ask("ListSubscriptions", request, admin_pb2.ListSubscriptionsResponse)
        return [
            SubscriptionSummary(
                s.subscription, subscription_type(s.type), s.backlog_messages, s.consumers, s.uncounted_shards
            )
            for s in response.subscriptions
        ]

    async def describe(self, topic: str, subscription: str, *, open_only: bool = False) -> SubscriptionDescription:
        """The subscription's positions and consumers, and why nothing is delivered, if so. open_only: as in `list`."""
        request = admin_pb2.DescribeSubscriptionRequest(
            topic=full_topic(topic),
            subscription=subscription,  # Not checked: groups of Kafka clients have any names.
            open_only=open_only,
        )
        response = await self._ask("DescribeSubscription", request, admin_pb2.DescribeSubscriptionResponse)
        return subscription_description(response.subscription)

    async def explain(self, topic: str, subscription: str | None = None, *, open_only: bool = False) -> Sequence[Cause]:
        """Why the subscription gets no messages, most likely first; empty if messages are being delivered.

        Without a subscription: the same for all of the topic, after what keeps messages from being stored.

        open_only   idle shards stay closed
        """
        request = admin_pb2.ExplainSubscriptionRequest(topic=full_topic(topic), open_only=open_only)
        if subscription is not None:
            request.subscription = checked_name("subscription", subscription)
        return causes((await self._ask("ExplainSubscription", request, admin_pb2.ExplainSubscriptionResponse)).causes)

    async def peek(
        self, topic: str, subscription: str, *, state: MessageState | None = None, count: int = 10
    ) -> Sequence[PeekedMessage]:
        """The first messages that the subscription has not acknowledged, by shard and offset. It changes nothing.

        state   "waiting", "pending" at a consumer, or "delayed"; None: all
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

    async def locate(self, id: MessageId) -> MessageLocation:
        """Which topic has a message, and its state in each subscription. Kafka's consumer groups are left out.

        Raises TopicNotFound if no topic has its shard, and InvalidArgument if the shard has no such message yet.
        """
        request = admin_pb2.LocateMessageRequest(shard_id=id.shard, offset=start_position(id).offset)
        return message_location(id, await self._ask("LocateMessage", request, admin_pb2.LocateMessageResponse))

    async def skip(
        self,
        topic: str,
        subscription: str,
        *,
        count: int | None = None,
        until: datetime | None = None,
        id: MessageId | None = None,
        dry_run: bool = False,
    ) -> int:
        """Acknowledge messages that no consumer has to process; returns how many. It is stored on return.

        count   the oldest ones, in each shard by its share of the backlog
        until   those that were published before this time
        id      one message

        A consumer that has some of them may still handle them.
        """
        request = admin_pb2.SkipMessagesRequest(
            topic=full_topic(topic), subscription=checked_name("subscription", subscription), dry_run=dry_run
        )
        if [count, until, id].count(None) != 2:
            raise InvalidArgument("name the messages to skip by one of count, until and id")
        if until is not None:
            request.before_us = to_microseconds(until)
        elif id is not None:
            request.shard_id, request.offset = id.shard, start_position(id).offset
        elif count is not None:
            request.count = _checked_number("count", count)
            if not dry_run:
                # Named from here on: a request that is sent again must not skip as many once more.
                request.dry_run = True
                planned = await self._ask("SkipMessages", request, admin_pb2.SkipMessagesResponse)
                if not planned.messages:
                    return 0
                request.ClearField("count")
                request.ranges.extend(planned.ranges)
                request.dry_run = False
        return (await self._call("SkipMessages", request, admin_pb2.SkipMessagesResponse)).messages

    async def seek(
        self, topic: str, subscription: str, position: Position, *, dry_run: bool = False
    ) -> tuple[CursorDescription, ...]:
        """Move the subscription; a MessageId moves only its shard. Returns the new positions, which are durable."""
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

    async def delete(self, topic: str, subscription: str, *, dry_run: bool = False) -> SubscriptionDeletion:
        """Delete the subscription. Messages that only it needed are deleted later."""
        name = checked_name("subscription", subscription)
        request = admin_pb2.DeleteSubscriptionRequest(topic=full_topic(topic), subscription=name, dry_run=dry_run)
        response = await self._call("DeleteSubscription", request, admin_pb2.DeleteSubscriptionResponse)
        return SubscriptionDeletion(name, response.backlog_messages)


class Ledgers(LedgerVerifier):
    """Ledgers, by id."""

    async def list(self, topic: str | None = None) -> list[LedgerDescription]:
        """All ledgers, or those of a topic, by ascending id."""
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
        """One ledger. Raises LedgerNotFound."""
        _checked_ledger(ledger)
        request = admin_pb2.DescribeLedgerRequest(ledger_id=ledger)
        response = await self._ask("DescribeLedger", request, admin_pb2.DescribeLedgerResponse)
        return ledger_description(response.ledger)

    async def verify(self, ledger: int) -> LedgerVerification:
        """Compare the copies of a closed ledger, by the checksums of all entries on all bookies that must have them.

        Raises LedgerNotFound, also for a ledger that is not closed.
        """
        return await self._verify_ledger(ledger)

    async def recover(self, ledger: int, *, accept_loss: bool = False) -> LedgerLoss:
        """What a ledger has lost for good; with `accept_loss` it goes on without that, else nothing changes.

        Raises LedgerNotFound, and OrderRefused while a bookie that may have the entries does not answer.
        """
        _checked_ledger(ledger)
        request = admin_pb2.RecoverLedgerRequest(ledger_id=ledger, accept_loss=accept_loss)
        return ledger_loss(ledger, await self._call("RecoverLedger", request, admin_pb2.RecoverLedgerResponse))


def _checked_start(position: Position) -> metadata_pb2.StartPosition:
    """It applies to all shards, so it cannot be a message."""
    if shard_of(position) is not None:
        raise InvalidArgument("a subscription is created at EARLIEST, LATEST or a time: use seek() to go to a message")
    return start_position(position)


def _checked_ledger(ledger: int) -> None:
    if not 0 < ledger < 1 << 64:
        raise InvalidArgument(f"a ledger id must be a positive number below 2^64: ledger=`{ledger}`")


class BrokerServers(AdminCalls):
    """The cluster's brokers."""

    async def list(self) -> list[BrokerDescription]:
        """All brokers with a session, by id."""
        response = await self._ask("ListBrokers", admin_pb2.ListBrokersRequest(), admin_pb2.ListBrokersResponse)
        return [
            BrokerDescription(b.broker_id, b.address, b.shards, b.http_address, b.version, broker_state(b.state))
            for b in response.brokers
        ]

    async def drain(self, broker: str, *, dry_run: bool = False) -> BrokerDrain:
        """Hand off all shards of the broker, one by one. It gets no new ones, even after a restart.

        Clients see no errors. The drain is complete when `list` shows no shards for the broker. Raises OrderRefused if
        the broker is unknown, or if no other broker can have its shards.
        """
        request = admin_pb2.DrainBrokerRequest(broker_id=broker, dry_run=dry_run)
        response = await self._ask("DrainBroker", request, admin_pb2.DrainBrokerResponse)
        return BrokerDrain(broker, response.shards, {share.broker_id: share.shards for share in response.shares})

    async def undrain(self, broker: str, *, dry_run: bool = False) -> bool:
        """Allow the broker to have shards again. Returns whether it was being drained. Raises OrderRefused."""
        request = admin_pb2.UndrainBrokerRequest(broker_id=broker, dry_run=dry_run)
        return (await self._call("UndrainBroker", request, admin_pb2.UndrainBrokerResponse)).was_draining


class BookieServers(AdminCalls):
    """The cluster's bookies."""

    async def list(self) -> list[BookieDescription]:
        """All bookies that have a session, or have ever stored something, by id."""
        response = await self._ask("ListBookies", admin_pb2.ListBookiesRequest(), admin_pb2.ListBookiesResponse)
        return [bookie_description(bookie) for bookie in response.bookies]

    async def drain(self, bookie: str, *, dry_run: bool = False) -> BookieOrder:
        """Empty a bookie while it serves: it gets no new ledgers, and its copies move to others.

        Returns at once; `list` shows how many ledgers are left. Raises OrderRefused if there are too few other bookies.
        """
        request = repair_pb2.DrainBookieRequest(bookie_id=bookie, dry_run=dry_run)
        response = await self._call("DrainBookie", request, repair_pb2.DrainBookieResponse)
        return BookieOrder(bookie, response.changed, response.ledgers, response.warning)

    async def undrain(self, bookie: str, *, dry_run: bool = False) -> BookieOrder:
        """End a drain: the bookie keeps the ledgers that it still has, and gets new ones."""
        request = repair_pb2.UndrainBookieRequest(bookie_id=bookie, dry_run=dry_run)
        response = await self._call("UndrainBookie", request, repair_pb2.UndrainBookieResponse)
        return BookieOrder(bookie, response.changed, response.ledgers)

    async def decommission(self, bookie: str, *, dry_run: bool = False) -> None:
        """Remove a bookie that has stopped and has no ledgers. Raises OrderRefused while it has any."""
        request = repair_pb2.DecommissionBookieRequest(bookie_id=bookie, dry_run=True)
        await self._ask("DecommissionBookie", request, repair_pb2.DecommissionBookieResponse)
        if dry_run:
            return
        request.dry_run = False
        try:
            await self._call("DecommissionBookie", request, repair_pb2.DecommissionBookieResponse)
        except OrderRefused:
            # It was there a moment ago: the answer to a first attempt may have been lost.
            if any(one.id == bookie for one in await self.list()):
                raise

    async def forget_disk(self, bookie: str, *, dry_run: bool = False) -> int:
        """Let a bookie whose disk is lost for good start once with an empty directory.

        Returns how many ledgers it will copy from others. Raises OrderRefused while it runs.
        """
        request = repair_pb2.ForgetDiskRequest(bookie_id=bookie, dry_run=dry_run)
        return (await self._call("ForgetDisk", request, repair_pb2.ForgetDiskResponse)).ledgers


class Cluster(PolicyCalls):
    """The cluster as a whole."""

    async def health(self) -> ClusterHealth:
        """The state of all ledgers and shards, from their records."""
        response = await self._ask("ClusterHealth", admin_pb2.ClusterHealthRequest(), admin_pb2.ClusterHealthResponse)
        return ClusterHealth(
            response.healthy,
            response.brokers,
            response.bookies,
            response.under_replicated_ledgers,
            response.unavailable_shards,
            tuple(response.problems),
            tuple(response.notices),
            tuple(map(health_finding, response.findings)),
        )

    async def repair(
        self,
        *,
        enabled: bool | None = None,
        delay: float | None = None,
        throttle: int | None = None,
        forget_unknown: bool = False,
        dry_run: bool = False,
    ) -> RepairStatus:
        """The state of repair. Settings that are given are changed first, for the whole cluster.

        enabled   False: no copy is started, for maintenance
        delay     seconds until a single lost bookie is replaced
        throttle  bytes per second that each bookie copies
        forget_unknown   bookies delete the ledgers that metadata from a backup does not know
        """
        request = repair_pb2.ConfigureRepairRequest(
            delay_s=delay, bytes_per_s=throttle, forget_unknown=forget_unknown, dry_run=dry_run
        )
        if enabled is not None:
            request.enabled = enabled
        response = await self._call("ConfigureRepair", request, repair_pb2.ConfigureRepairResponse)
        if forget_unknown and not response.forgets_unknown:
            raise MagnetarError("the broker is too old to forget ledgers: upgrade all brokers first")
        return repair_status(response)

    async def check_rollout(self, *, bookies: int | None = None) -> tuple[str, ...]:
        """Why bookies must not restart one by one now, as in an upgrade, each with its remedy; empty: they may.

        bookies   only those whose ids end with a lower number stay afterwards, as in Kubernetes
        """
        found = await self._ask("ListBookies", admin_pb2.ListBookiesRequest(), admin_pb2.ListBookiesResponse)
        return obstacles([bookie_description(one) for one in found.bookies], await self.repair(), bookies)

    async def traffic(self, *, count: int = 20) -> ClusterTraffic:
        """The busiest topics, and the subscriptions that keep most: so many of each. Idle shards stay closed."""
        request = admin_pb2.DescribeTrafficRequest(limit=_checked_number("count", count))
        return cluster_traffic(await self._ask("DescribeTraffic", request, admin_pb2.DescribeTrafficResponse))

    async def level(self) -> ClusterLevel:
        """Which features of newer versions the cluster uses, and could use."""
        return _level(await self._ask("ClusterLevel", admin_pb2.ClusterLevelRequest(), admin_pb2.ClusterLevelResponse))

    async def raise_level(self, *, dry_run: bool = False) -> ClusterLevel:
        """Use all features that every broker knows. After that you cannot go back to an older version.

        Raises OrderRefused if a broker has to be upgraded first.
        """
        request = admin_pb2.ClusterLevelRequest(raise_it=True, dry_run=dry_run)
        return _level(await self._call("ClusterLevel", request, admin_pb2.ClusterLevelResponse))

    async def policy(
        self,
        *,
        unset: Iterable[str] = (),
        dry_run: bool = False,
        **values: Unpack[PolicyValues],
    ) -> PolicyDescription:
        """As `topics.policy`, for all topics that have no value of their own or of their namespace."""
        return await self._configure(values, unset, dry_run)


def _level(response: admin_pb2.ClusterLevelResponse) -> ClusterLevel:
    return ClusterLevel(
        response.level, response.possible_level, tuple(response.features), tuple(response.outdated_brokers)
    )


class Admin:
    """Administration, as `client.admin`."""

    def __init__(self, brokers: Callable[[], Brokers], lifetime: Lifetime, client: RedriveClient) -> None:
        self.topics = Topics(brokers, lifetime, client)
        self.namespaces = Namespaces(brokers, lifetime)
        self.subscriptions = Subscriptions(brokers, lifetime)
        self.access = AccessControl(brokers, lifetime)
        self.schemas = Schemas(brokers, lifetime)
        self.ledgers = Ledgers(brokers, lifetime)
        self.brokers = BrokerServers(brokers, lifetime)
        self.bookies = BookieServers(brokers, lifetime)
        self.cluster = Cluster(brokers, lifetime)
        self.rebalance = Rebalance(brokers, lifetime)
