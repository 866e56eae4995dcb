"""Publishes scheduled messages that are due, using the client library.

Scheduled messages wait in a schedule topic, and every owner of one of its shards publishes under the same producer
name. Opening that name fences the producers of earlier owners, and messages that are resent with the same sequence
numbers are stored only once.
"""

import asyncio
import random
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta

import structlog

from magnetar.client import Receipt
from magnetar.client._tooling.connections import BrokerError, GrpcRpc, unavailable
from magnetar.client._tooling.producers import copying_producer
from magnetar.client.client import Client
from magnetar.client.errors import InvalidArgument, MagnetarError, MessageTooLarge, ProducerFenced
from magnetar.client.producer import Producer
from magnetar.placement.broker_links import BrokerLinks
from magnetar.rpc.channel import Channel
from magnetar.runtime.backoff import ExponentialBackoff
from magnetar.runtime.shielding import shield
from magnetar.shard.scheduling.scheduler import ScheduledMessage
from magnetar.shard.scheduling.scheduler_task import PublisherReplaced

TIMEOUT_S = 10.0
CLOSE_S = 1.0
"""Timeout for closing a producer. The shard's next owner republishes any message not confirmed by then."""

PENDING_BYTES_MAX = 1 << 30
"""More than the scheduler publishes at once, because all those messages must fit into the producer together."""

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)

OF_ONE_MESSAGE = (InvalidArgument, MessageTooLarge)

Numbered = Sequence[tuple[int, ScheduledMessage]]

log = structlog.get_logger("magnetar.schedule")


class ScheduleClient:
    """A ScheduleTarget that connects when it publishes its first message."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._connected: asyncio.Task[Client] | None = None
        self._producers: dict[tuple[str, str], Producer] = {}
        """Producers by topic and name."""
        self._endings: dict[asyncio.Task[None], None] = {}

    async def publish(self, topic: str, producer: str, messages: Numbered) -> tuple[int, str] | None:
        left = dict(messages)
        pauses, together = ExponentialBackoff(random.Random().random), True
        while left:
            try:
                sender = await self._producer(topic, producer)
                try:
                    await (self._send_all if together else self._send_each)(sender, left)
                except OF_ONE_MESSAGE as error:
                    await self._end(topic, producer)
                    if not together:
                        return next(iter(left)), str(error)
                    # The error applies to a whole batch. Resend the messages one by one to find the rejected message.
                    together = False
            except ProducerFenced as error:
                await self._end(topic, producer)
                raise PublisherReplaced from error
            except MagnetarError as error:
                await self._end(topic, producer)
                log.warning("scheduled messages cannot be published yet", topic=topic, problem=str(error))
                await asyncio.sleep(pauses.next_s())
        return None

    def end(self, producer: str) -> None:
        for topic in [topic for topic, name in self._producers if name == producer]:
            task = asyncio.create_task(self._end(topic, producer), name=f"end producer {producer}")
            self._endings[task] = None
            task.add_done_callback(self._endings.pop)

    async def close(self) -> None:
        await asyncio.gather(*self._endings, *(self._end(*key) for key in list(self._producers)))
        if self._connected is not None:
            await self._connected
            await self._client.close()

    async def _producer(self, topic: str, name: str) -> Producer:
        if self._connected is None:
            self._connected = asyncio.create_task(self._client.__aenter__())
        await shield(self._connected)
        found = self._producers.get((topic, name))
        if found is None:
            found = copying_producer(self._client, topic, name, max_pending_bytes=PENDING_BYTES_MAX)
            await found.__aenter__()
            self._producers[topic, name] = found
        return found

    async def _end(self, topic: str, name: str) -> None:
        producer = self._producers.pop((topic, name), None)
        if producer is not None:
            try:
                async with asyncio.timeout(CLOSE_S):
                    await producer.close()
            except MagnetarError, TimeoutError:
                return

    async def _send_all(self, producer: Producer, left: dict[int, ScheduledMessage]) -> None:
        """Sends all messages at once, and removes the stored ones from `left`.

        If any fail, raises one of the errors, preferring an error about a message to an error about the cluster.
        """
        receipts = {number: _send(producer, number, message) for number, message in left.items()}
        failure: MagnetarError | None = None
        for number, receipt in receipts.items():
            try:
                await receipt
            except MagnetarError as error:
                failure = error if failure is None or isinstance(error, OF_ONE_MESSAGE) else failure
            else:
                del left[number]
        if failure is not None:
            raise failure

    async def _send_each(self, producer: Producer, left: dict[int, ScheduledMessage]) -> None:
        """Sends the messages one by one, removing each from `left` once stored. Raises at the first failure."""
        for number, message in list(left.items()):
            await _send(producer, number, message)
            del left[number]


def _send(producer: Producer, number: int, message: ScheduledMessage) -> Receipt:
    time_us = message.event_time_us
    try:
        event_time = None if time_us is None else EPOCH + timedelta(microseconds=time_us)
    except OverflowError:
        raise InvalidArgument(f"the event time is out of range for a date: microseconds=`{time_us}`") from None
    return producer.send_nowait(
        message.payload,
        key=message.key,
        properties=message.properties,
        event_time=event_time,
        sequence=number,
    )


class OwnBrokerRpc(GrpcRpc):
    """A client transport that connects to brokers in the same way as the broker in this process."""

    def __init__(self, links: BrokerLinks) -> None:
        super().__init__()
        self._links = links

    async def call(self, address: str, method: str, request: bytes, timeout_s: float) -> bytes:
        """Makes a call, treating "no broker at this address" as a retryable error.

        The addresses belong to registered brokers, so if nothing responds at an address, its broker is restarting,
        possibly with different ports. If the error counted as permanent, the scheduler would retry the message only
        after an hour.
        """
        try:
            return await super().call(address, method, request, timeout_s)
        except BrokerError as refused:
            if refused.no_broker:
                raise unavailable(refused.message) from None
            raise

    def disconnect(self, address: str) -> None:
        super().disconnect(self._links.route(address))

    def _channel(self, address: str) -> Channel:
        return super()._channel(self._links.route(address))

    def _open(self, address: str) -> Channel:
        return self._links.connect(address)


def schedule_client(links: BrokerLinks) -> ScheduleClient:
    """Creates the schedule client for the broker in this process."""
    return ScheduleClient(Client(links.here, timeout=TIMEOUT_S, rpc=lambda: OwnBrokerRpc(links)))
