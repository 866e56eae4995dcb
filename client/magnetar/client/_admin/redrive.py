"""Republishes dead letters.

1. The dead letters are read in order from the stream subscription that retains them.
2. Each dead letter is published to the topic where it failed, and only the subscription in which it failed receives it.
   With `to`, it is published to that topic instead.
3. A named producer uses the dead letters' offsets as sequence numbers. Brokers discard a sequence number that they have
   already stored, so each dead letter is stored once in each target, even if the redrive is interrupted and restarted.
   The name changes after a restore or an accepted loss, because new dead letters then reuse the offsets of lost ones.
   It also changes after a seek and with a new subscription, because both can return to dead letters that were skipped.
4. A dead letter is acknowledged once it is stored in the target. The first failure stops the redrive, and no later dead
   letter is acknowledged.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from hashlib import blake2b
from typing import NamedTuple, Protocol

from magnetar.client._admin.results import Redriven, RedriveTarget, SubscriptionDescription
from magnetar.client._core.dead_letters import PROPERTIES, SUBSCRIPTION, TOPIC
from magnetar.client._core.names import full_topic
from magnetar.client._producer.batching import TOMBSTONE
from magnetar.client._producer.receipts import Receipt
from magnetar.client.consumer import StreamConsumer, topic_consumer_of
from magnetar.client.errors import (
    ClusterUnavailable,
    InvalidArgument,
    MagnetarError,
    RetriableError,
    SubscriptionNotFound,
    TopicNotFound,
)
from magnetar.client.message import Message
from magnetar.client.producer import Producer
from magnetar.wire.idempotency import with_idempotency_key
from magnetar.wire.names import REDRIVE
from magnetar.wire.original_id import with_original_id

MESSAGES_AT_ONCE = 1000
WAIT_S = 0.5
"""How long to wait for a dead letter before asking the subscription whether any remain."""

STANDBY_S_MAX = 30.0
"""How long to wait while another consumer holds the dead letters."""


class RedriveClient(Protocol):
    """The parts of `Client` that a redrive uses."""

    _timeout_s: float

    def stream_consumer(self, topic: str, *, subscription: str, create: bool) -> StreamConsumer: ...
    def _redriver(self, topic: str, name: str, subscription: str | None) -> Producer: ...
    async def _describe_subscription(self, topic: str, subscription: str) -> SubscriptionDescription: ...


class _Target(NamedTuple):
    """The destination of a dead letter. If `subscription` is None, all subscriptions of the topic receive it."""

    topic: str
    subscription: str | None


class Redriving:
    """Carries out one call of `client.admin.topics.redrive`."""

    def __init__(
        self, client: RedriveClient, dead_topic: str, to: str | None, count: int | None, *, dry_run: bool
    ) -> None:
        """Raises InvalidArgument if the count or a topic is invalid."""
        if count is not None and (not isinstance(count, int) or count < 1):
            raise InvalidArgument(f"count must be a number of messages, at least 1 (count=`{count}`)")
        self._client = client
        self._topic = full_topic(dead_topic)
        self._to = None if to is None else full_topic(to)
        self._left = count
        self._dry_run = dry_run
        self._producers: dict[tuple[_Target, str], Producer] = {}
        self._sent: Counter[_Target] = Counter()
        if self._to == self._topic:
            raise InvalidArgument(
                f"dead letters cannot be redriven to the topic that holds them (topic=`{self._topic}`)"
            )

    async def run(self) -> Redriven:
        """Republishes the dead letters that are stored now. Raises MagnetarError on the first failure."""
        ends = await self._unfinished({})
        came_at = time.monotonic()
        consumer = self._client.stream_consumer(self._topic, subscription=REDRIVE, create=False)
        try:
            async with consumer:
                while ends and self._left != 0:
                    most = MESSAGES_AT_ONCE if self._left is None else min(self._left, MESSAGES_AT_ONCE)
                    messages = await consumer.receive_batch(most, WAIT_S)
                    if messages:
                        await self._handle(consumer, messages)
                        came_at = time.monotonic()
                        for message in messages:
                            if (message.id.offset or 0) + 1 >= ends.get(message.id.shard, 1 << 63):
                                del ends[message.id.shard]
                    elif self._dry_run and all(map(topic_consumer_of(consumer).is_caught_up, ends)):
                        break
                    else:
                        ends = await self._unfinished(ends)
                        self._check_standby(came_at)
        finally:
            for producer in self._producers.values():
                with suppress(MagnetarError):  # Any failed send has already been reported.
                    await producer.close()
        targets = tuple(RedriveTarget(*target, messages) for target, messages in self._sent.items())
        return Redriven(self._topic, self._sent.total(), targets)

    async def _unfinished(self, before: dict[int, int]) -> dict[int, int]:
        """Returns the end offset of each shard that still has dead letters.

        `before` is an earlier result of this method, or empty. If it is not empty, dead letters that were stored after
        that earlier call are ignored.
        """
        described = await self._described()
        ends = {cursor.shard: cursor.end_offset for cursor in described.shards if cursor.backlog_messages}
        if not before:
            return ends
        floors = {cursor.shard: cursor.floor for cursor in described.shards}
        return {shard: end for shard, end in before.items() if shard in ends and floors[shard] < end}

    async def _described(self) -> SubscriptionDescription:
        """Describes the subscription, retrying until every shard is counted.

        A shard whose owner does not respond would otherwise appear to have no dead letters.
        """
        now = asyncio.get_running_loop().time
        deadline = now() + self._client._timeout_s
        while True:
            try:
                described = await self._client._describe_subscription(self._topic, REDRIVE)
            except SubscriptionNotFound:
                raise SubscriptionNotFound(
                    f"the topic has no subscription `{REDRIVE}`, so either it is not a dead letter topic or the "
                    "subscription was deleted; the dead letters of a pipeline are processed again by `magnetar run "
                    f"--rebuild` (topic=`{self._topic}`)"
                ) from None
            if not described.uncounted_shards:
                return described
            if now() >= deadline:
                raise ClusterUnavailable(
                    "the owner of a shard does not respond, so some dead letters may remain: try again "
                    f"(topic=`{self._topic}`)"
                )
            await asyncio.sleep(WAIT_S)

    def _check_standby(self, came_at: float) -> None:
        if time.monotonic() - came_at > STANDBY_S_MAX:
            raise RetriableError(
                f"another consumer is reading the dead letters: wait until it closes (topic=`{self._topic}` "
                f"subscription=`{REDRIVE}`)"
            )

    # --- one batch of messages ---

    async def _handle(self, consumer: StreamConsumer, messages: Sequence[Message]) -> None:
        """Publishes and acknowledges the messages. Raises the first failure."""
        sent: list[tuple[Message, _Target, Receipt | None]] = []
        failure: MagnetarError | None = None
        for message in messages:
            try:
                target = self._target_of(message)
                producer = await self._producer(target, message.id.shard, message.batch.cursor_version)
                sent.append((message, target, None if self._dry_run else _send(producer, message)))
            except MagnetarError as error:
                failure = _explained(message, error)
                break
        failed: set[int] = set()
        stored: dict[int, Message] = {}
        for message, target, receipt in sent:
            try:
                if receipt is not None:
                    await receipt
            except MagnetarError as error:
                if not failed:
                    failure = _explained(message, error)
                failed.add(message.id.shard)
            if message.id.shard not in failed:
                stored[message.id.shard] = message
                self._sent[target] += 1
                self._left = None if self._left is None else self._left - 1
        for message in () if self._dry_run else stored.values():
            await consumer.ack(message)
        if failure is not None:
            raise failure

    def _target_of(self, message: Message) -> _Target:
        if self._to is not None:
            return _Target(self._to, None)
        topic, subscription = message.properties.get(TOPIC), message.properties.get(SUBSCRIPTION)
        if topic is None or subscription is None:
            raise InvalidArgument(
                "the message's properties do not say in which topic and subscription it failed: "
                "choose a topic with to=, or --to"
            )
        return _Target(topic, subscription)

    async def _producer(self, target: _Target, shard: int, cursor_version: int) -> Producer:
        """Returns the producer for this source shard and target. Raises TopicNotFound or SubscriptionNotFound.

        Args:
            cursor_version: Changes with the subscription, and with each seek, restore and accepted loss of the shard.
        """
        source = f"{shard}-{cursor_version:x}"
        producer = self._producers.get((target, source))
        if producer is None:
            try:
                if target.subscription is not None:
                    await self._client._describe_subscription(target.topic, target.subscription)
            except (TopicNotFound, SubscriptionNotFound) as error:
                raise type(error)(f"{error}; name another topic with to=, or --to") from None
            digest = blake2b((target.subscription or "").encode(), digest_size=8).hexdigest()
            producer = self._client._redriver(target.topic, f"redrive.{source}.{digest}", target.subscription)
            if not self._dry_run:
                await producer.__aenter__()
            self._producers[target, source] = producer
        return producer


def _send(producer: Producer, message: Message) -> Receipt:
    """Sends the message in its original form, without the dead letter properties."""
    properties = with_idempotency_key(message.properties, message.idempotency_key)
    own = {name: value for name, value in properties.items() if name not in PROPERTIES}
    key = message.key.encode() if isinstance(message.key, str) else message.key
    size_bytes = len(message.payload) + len(key or b"")
    return producer.send_nowait(
        TOMBSTONE if message.deleted else message.payload,
        key=key,
        properties=with_original_id(
            own, str(message.original_id), producer.topic, size_bytes, producer._router.size_bytes_max
        ),
        event_time=message.event_time,
        sequence=message.id.offset,
    )


def _explained(message: Message, error: MagnetarError) -> MagnetarError:
    return type(error)(
        f"dead letter {message.id} was not republished, so the later dead letters stay in their topic: {error}"
    )
