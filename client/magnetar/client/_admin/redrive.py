"""Republishes dead letters.

1. The dead letters are read in order from the stream subscription that retains them.
2. Each dead letter is published to the topic where it failed, and only the subscription in which it failed receives it.
   With `to`, it is published to that topic instead.
3. A named producer uses the dead letters' offsets as sequence numbers. Brokers discard a sequence number that they have
   already stored, so each dead letter is stored once in each target, even if the redrive is interrupted and restarted.
   The name changes after a restore or an accepted loss, because new dead letters then reuse the offsets of lost ones.
   It also changes after a seek and with a new subscription, because both can return to dead letters that were skipped.
   Each selection has its own names, because brokers would otherwise discard the dead letters that it has passed over.
4. A dead letter is acknowledged once it is stored in the target. Those that are not selected stay unacknowledged, so
   they are still waiting for the next redrive. The first failure stops the redrive.
"""

import asyncio
import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from hashlib import blake2b
from itertools import islice
from typing import NamedTuple, Protocol

from magnetar.client._admin.results import Redriven, RedriveTarget, SubscriptionDescription
from magnetar.client._core.dead_letters import PROPERTIES, REASON, SUBSCRIPTION, TOPIC
from magnetar.client._core.names import full_topic
from magnetar.client._core.text_forms import message_rate_of
from magnetar.client._producer.batching import TOMBSTONE
from magnetar.client._producer.receipts import Receipt
from magnetar.client.consumer import StreamConsumer, topic_consumer_of
from magnetar.client.errors import (
    ClusterUnavailable,
    InvalidArgument,
    MagnetarError,
    OperationRefused,
    RetriableError,
    SubscriptionNotFound,
    TopicNotFound,
)
from magnetar.client.message import Message
from magnetar.client.message_id import MessageId
from magnetar.client.positions import parsed_id
from magnetar.client.producer import Producer
from magnetar.v1 import admin_pb2
from magnetar.wire.idempotency import with_idempotency_key
from magnetar.wire.names import REDRIVE
from magnetar.wire.original_id import with_original_id

MESSAGES_AT_ONCE = 1000
IDS_MAX = 1000
STEP_S = 0.1
"""A redrive with a rate publishes the messages of this time together."""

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


class Selection:
    """Decides which dead letters are republished. Without a reason and without ids, all are.

    Attributes:
        ids: The shard and offset of each selected dead letter, or None if they are not selected by id.
    """

    def __init__(self, reason: str | None, ids: Iterable[MessageId | str] | MessageId | str | None) -> None:
        """Raises InvalidArgument."""
        if reason is not None and ids is not None:
            raise InvalidArgument("dead letters are selected by reason or by id: pass only one of them")
        if reason is not None and (not isinstance(reason, str) or not reason):
            raise InvalidArgument("the reason must be a text that is not empty: omit it to republish all dead letters")
        self._reason = reason
        self.ids: set[tuple[int, int]] | None = None
        if ids is not None:
            named = list(islice([ids] if isinstance(ids, MessageId | str) else ids, IDS_MAX + 1))
            if len(named) > IDS_MAX:
                raise InvalidArgument(f"a redrive takes at most {IDS_MAX} ids: divide them among several redrives")
            self.ids = set(map(_position_of, named))

    @property
    def is_all(self) -> bool:
        return self._reason is None and self.ids is None

    def includes(self, message: Message) -> bool:
        if self.ids is not None:
            return (message.id.shard, message.id.offset) in self.ids
        return self._reason is None or self._reason in message.properties.get(REASON, "")

    def series_of(self, message: Message) -> str:
        """Returns the suffix of the producer's name. Dead letters with the same suffix are always sent in order."""
        if self.ids is not None:
            return f".id{message.id.offset}"
        return "" if self._reason is None else "." + _digest(self._reason)


class Redriving:
    """Carries out one call of `client.admin.topics.redrive`.

    Args:
        skip: Sends a SkipMessages request.
        progress: Is called with the number of dead letters that have been republished so far.
    """

    def __init__(
        self,
        client: RedriveClient,
        skip: Callable[[admin_pb2.SkipMessagesRequest], Awaitable[admin_pb2.SkipMessagesResponse]],
        dead_topic: str,
        to: str | None,
        count: int | None,
        selection: Selection,
        *,
        rate: float | str | None,
        dry_run: bool,
        progress: Callable[[int], None] | None,
    ) -> None:
        """Raises InvalidArgument if the count, the rate or a topic is invalid."""
        if count is not None and (not isinstance(count, int) or count < 1):
            raise InvalidArgument(f"count must be a number of messages, at least 1 (count=`{count}`)")
        if rate == 0:
            raise InvalidArgument("the rate of a redrive cannot be 0: omit it to republish without a limit")
        per_s = math.inf if rate is None else message_rate_of(rate)
        self._client = client
        self._skip = skip
        self._topic = full_topic(dead_topic)
        self._to = None if to is None else full_topic(to)
        self._left = count
        self._selection = selection
        self._per_s = math.inf if dry_run else per_s
        self._due_at = 0.0
        self._dry_run = dry_run
        self._progress = progress
        self._producers: dict[tuple[_Target, str], Producer] = {}
        self._sent: Counter[_Target] = Counter()
        if self._to == self._topic:
            raise InvalidArgument(
                f"dead letters cannot be redriven to the topic that holds them (topic=`{self._topic}`)"
            )

    async def run(self) -> Redriven:
        """Republishes the selected dead letters that are stored now. Raises MagnetarError on the first failure."""
        described = await self._described()
        stored = {cursor.shard: cursor.end_offset for cursor in described.shards}
        ends = {cursor.shard: cursor.end_offset for cursor in described.shards if cursor.backlog_messages}
        if (ids := self._selection.ids) is not None:
            await self._check_waiting(ids, ends)
            ends = {shard: offset + 1 for shard, offset in sorted(ids)}
        consumer = self._client.stream_consumer(self._topic, subscription=REDRIVE, create=False)
        try:
            async with consumer:
                await self._read(consumer, stored, ends)
        finally:
            await self._close_producers()
        targets = tuple(RedriveTarget(*target, messages) for target, messages in self._sent.items())
        return Redriven(self._topic, self._sent.total(), targets)

    async def _read(self, consumer: StreamConsumer, stored: dict[int, int], ends: dict[int, int]) -> None:
        """Handles the dead letters below the offsets in `stored`, until each shard in `ends` has reached its end."""
        came_at = time.monotonic()
        while ends and self._left != 0:
            if (early_s := self._due_at - time.monotonic()) > 0:
                await asyncio.sleep(early_s)
                came_at = time.monotonic()
            most = min(self._left or MESSAGES_AT_ONCE, MESSAGES_AT_ONCE, max(1, self._per_s * STEP_S))
            if messages := await consumer.receive_batch(int(most), WAIT_S):
                # A republished message can fail again before this call ends, and must not be republished in a loop.
                older = (one for one in messages if _offset(one) < stored.get(one.id.shard, 0))
                await self._republish(consumer, [*filter(self._selection.includes, older)])
                came_at = time.monotonic()
                for message in messages:
                    if _offset(message) + 1 >= ends.get(message.id.shard, 1 << 63):
                        del ends[message.id.shard]
                continue
            described = await self._described()
            floors = {cursor.shard: cursor.floor for cursor in described.shards if cursor.backlog_messages}
            ends = {
                shard: end
                for shard, end in ends.items()
                if floors.get(shard, end) < end and not self._has_read_all(consumer, shard)
            }
            if ends:
                self._check_standby(came_at + (1 / described.rate if described.rate else 0))

    def _has_read_all(self, consumer: StreamConsumer, shard: int) -> bool:
        """Returns whether the shard's backlog consists of dead letters that this call has read and leaves waiting."""
        shards = topic_consumer_of(consumer)
        if shards.core.receive_queue:  # Messages have arrived while the subscription was being described.
            return False
        if self._selection.is_all:
            return self._dry_run and shards.is_caught_up(shard)
        return shards.is_caught_up(shard) and (shard not in shards.fetchers or shards.fetchers[shard].is_active)

    async def _check_waiting(self, ids: set[tuple[int, int]], ends: dict[int, int]) -> None:
        """Raises InvalidArgument unless each id belongs to a waiting dead letter."""
        known = [(shard, offset) for shard, offset in ids if offset < ends.get(shard, 0)]
        if await self._acknowledge(known, dry_run=True) == len(ids):
            return
        for shard, offset in sorted(ids):
            if offset >= ends.get(shard, 0) or not await self._acknowledge([(shard, offset)], dry_run=True):
                raise InvalidArgument(
                    "no waiting dead letter has this id, so nothing was republished: list the ids with `magnetar "
                    f"subscriptions peek {self._topic} {REDRIVE}` (id=`{shard}:{offset}`)"
                )

    async def _acknowledge(self, positions: Sequence[tuple[int, int]], *, dry_run: bool = False) -> int:
        """Acknowledges single dead letters, which a stream consumer cannot do. Returns how many were waiting."""
        if not positions:
            return 0
        request = admin_pb2.SkipMessagesRequest(topic=self._topic, subscription=REDRIVE, dry_run=dry_run)
        for shard, offset in sorted(positions):
            if request.ranges and (request.ranges[-1].shard_id, request.ranges[-1].end_offset) == (shard, offset):
                request.ranges[-1].end_offset += 1
            else:
                request.ranges.add(shard_id=shard, first_offset=offset, end_offset=offset + 1)
        return (await self._skip(request)).messages

    async def _close_producers(self) -> None:
        while self._producers:
            with suppress(MagnetarError):  # Any failed send has already been reported.
                await self._producers.popitem()[1].close()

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
            if described.paused is not None:
                raise OperationRefused(
                    "the subscription that holds the dead letters is paused: end the pause with `magnetar "
                    f"subscriptions resume {self._topic} {REDRIVE}`"
                )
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

    async def _republish(self, consumer: StreamConsumer, messages: Sequence[Message]) -> None:
        """Handles the selected messages, and notes when the rate allows the next ones."""
        if messages:
            self._due_at = max(self._due_at, time.monotonic() - STEP_S) + len(messages) / self._per_s
        if self._selection.ids is not None:
            for message in messages:  # Each has its own producer, so only waiting for one keeps their order.
                await self._handle(consumer, [message])
                await self._close_producers()
        elif messages:
            await self._handle(consumer, messages)

    async def _handle(self, consumer: StreamConsumer, messages: Sequence[Message]) -> None:
        """Publishes and acknowledges the messages. Raises the first failure."""
        sent: list[tuple[Message, _Target, Receipt | None]] = []
        failure: MagnetarError | None = None
        for message in messages:
            try:
                target = self._target_of(message)
                producer = await self._producer(target, message)
                sent.append((message, target, None if self._dry_run else _send(producer, message)))
            except MagnetarError as error:
                failure = _explained(message, error)
                break
        stored, refused = await self._stored(sent)
        if not self._dry_run:
            if self._selection.is_all and refused is None:
                for message in {message.id.shard: message for message in stored}.values():
                    await consumer.ack_up_to(message)
            else:
                await self._acknowledge([(message.id.shard, _offset(message)) for message in stored])
        if self._progress is not None:
            self._progress(self._sent.total())
        if first := refused or failure:
            raise first

    async def _stored(
        self, sent: Sequence[tuple[Message, _Target, Receipt | None]]
    ) -> tuple[list[Message], MagnetarError | None]:
        """Waits for the receipts, and counts the stored messages. Returns those and the first failure."""
        stored, failure = [], None
        for message, target, receipt in sent:
            try:
                if receipt is not None:
                    await receipt
            except MagnetarError as error:
                failure = failure or _explained(message, error)
            else:
                stored.append(message)
                self._sent[target] += 1
                self._left = None if self._left is None else self._left - 1
        return stored, failure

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

    async def _producer(self, target: _Target, message: Message) -> Producer:
        """Returns the producer that publishes the message. Raises TopicNotFound or SubscriptionNotFound."""
        # The version changes with the subscription, and with each seek, restore and accepted loss of the shard.
        source = f"{message.id.shard}-{message.batch.cursor_version:x}{self._selection.series_of(message)}"
        producer = self._producers.get((target, source))
        if producer is None:
            try:
                if target.subscription is not None:
                    await self._client._describe_subscription(target.topic, target.subscription)
            except (TopicNotFound, SubscriptionNotFound) as error:
                raise type(error)(f"{error}; name another topic with to=, or --to") from None
            digest = _digest(target.subscription or "")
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


def _offset(message: Message) -> int:
    return message.id.offset or 0


def _position_of(id: MessageId | str) -> tuple[int, int]:
    parsed = parsed_id(id)
    if not isinstance(parsed, MessageId) or parsed.offset is None:
        raise InvalidArgument(f"this is not the id of a stored message, such as 7:42 (id=`{id}`)")
    return parsed.shard, parsed.offset


def _digest(text: str) -> str:
    return blake2b(text.encode(errors="surrogatepass"), digest_size=8).hexdigest()
