"""Serves one `Subscribe` call, which has a consumer of its own."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any

import grpc.aio

from magnetar.api.v1 import gateway_pb2 as pb
from magnetar.client import InvalidArgument, Message, NotAuthenticated, RetriableError, Start, StreamConsumer
from magnetar.client._tooling.consumers import StreamFetcher, TooManyLeases, core_of
from magnetar.client._tooling.values import checked_filter, checked_name, full_topic
from magnetar.client.message_id import received_id
from magnetar.gateway.core.errors import Stalled
from magnetar.gateway.core.gateway import Gateway
from magnetar.gateway.core.leased_queue import LeasedQueue, QueueOptions
from magnetar.gateway.core.positions import start_of
from magnetar.gateway.core.receipts import Receipt, Subscription, parse_receipts
from magnetar.gateway.core.sizes import parts_of
from magnetar.gateway.grpc_api.in_flight_task import InFlightTask
from magnetar.gateway.grpc_api.messages import Responses, converted, parse
from magnetar.gateway.settings import (
    DELIVERIES_MAX,
    DURATION_S_MAX,
    RECEIPTS_MAX,
    RECEIVED_MAX,
    VISIBILITY_S,
    VISIBILITY_S_MIN,
)
from magnetar.wire.filters import Filter

IN_FLIGHT_DEFAULT = 100
LIMIT_PAUSE_S = 1.0
"""How long a call waits after its subscription has reached the limit on leases."""
REQUESTS_AT_ONCE = 256
"""The number of a call's requests that may wait for the broker. Their acknowledgements share an fsync."""

KEY_ORDER = {pb.SUBSCRIPTION_TYPE_QUEUE: False, pb.SUBSCRIPTION_TYPE_KEY_ORDERED_QUEUE: True}

Request = pb.SubscribeRequest
Handler = Callable[[Request], Coroutine[Any, Any, None]]


class SubscribeCall:
    def __init__(self, gateway: Gateway, context: Any, token: str) -> None:
        self._gateway = gateway
        self._context = context
        self._token = token
        self._responses = Responses(gateway, context)

    async def run(self) -> None:
        """Returns when the caller has closed its side of the call and all acknowledgements are durable."""
        options = await self._opening()
        name = checked_name("subscription", options.subscription)
        subscription = Subscription(self._token, full_topic(options.topic), name)
        start = start_of(options.start or "unfinished")
        if options.type == pb.SUBSCRIPTION_TYPE_STREAM:
            await self._run_stream(subscription, start, options)
        elif options.type in pb.SubscriptionType.values():
            await self._run_queue(subscription, start, options)
        else:
            raise InvalidArgument(f"this gateway does not know the subscription type (type=`{options.type}`)")

    async def _opening(self) -> Request.Open:
        try:
            async with asyncio.timeout(self._gateway.limits.request_s):
                data = await self._context.read()
        except TimeoutError:
            raise Stalled("the call was not opened in time: send `open` as the first request") from None
        if data is grpc.aio.EOF or not (request := parse(Request, data)).HasField("open"):
            raise InvalidArgument("the first request must be `open`")
        return request.open

    async def _exchange(self, deliver: Callable[[], Awaitable[None]], handle: Handler) -> None:
        """Calls `deliver` repeatedly, and `handle` for each request, until the caller closes its side."""
        capacity = asyncio.Semaphore(REQUESTS_AT_ONCE)

        async def keep_delivering() -> None:
            while True:
                await deliver()

        async def handle_one(data: bytes) -> None:
            with self._gateway.reserved(len(data)):
                await handle(parse(Request, data))
            capacity.release()

        await self._responses.send(pb.SubscribeResponse())
        try:
            async with asyncio.TaskGroup() as tasks:
                delivering = tasks.create_task(keep_delivering())
                while (data := await self._context.read()) is not grpc.aio.EOF:
                    self._responses.heard()
                    await capacity.acquire()
                    tasks.create_task(handle_one(data))
                await self._responses.cancel_between(delivering)
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None

    async def _send(self, messages: Sequence[Message], receipts: Sequence[str]) -> None:
        for part in parts_of(messages):
            await self._responses.send(pb.SubscribeResponse(messages=map(converted, messages[part], receipts[part])))

    # --- queues ---

    async def _run_queue(self, subscription: Subscription, start: Start, options: Request.Open) -> None:
        in_flight_max = int(_in_range("max_in_flight", options.max_in_flight or IN_FLIGHT_DEFAULT, 1, RECEIPTS_MAX))
        deliveries_max = int(_in_range("max_deliveries", options.max_deliveries, 0, DELIVERIES_MAX))
        visibility_s = _visibility(options.visibility_timeout_seconds or VISIBILITY_S)
        self._responses.stalled_s = max(self._responses.stalled_s, visibility_s)  # A busy worker reads nothing.
        gateway, key_ordered, where = self._gateway, KEY_ORDER.get(options.type), _filter(options)
        async with (
            gateway.callers.client(self._token) as client,
            LeasedQueue.open(client, subscription, QueueOptions(deliveries_max, key_ordered, where), start) as queue,
        ):
            in_flight = InFlightTask(queue, in_flight_max, visibility_s, gateway.metrics.expired.inc)
            await self._run_leased(subscription, in_flight)

    async def _run_leased(self, subscription: Subscription, in_flight: InFlightTask) -> None:
        async def deliver() -> None:
            try:
                leased = await in_flight.take()
            except TooManyLeases:
                await asyncio.sleep(LIMIT_PAUSE_S)  # The call stays open, because its acknowledgements make room.
            else:
                await self._send(list(leased.values()), [receipt.text(subscription) for receipt in leased])

        try:
            with self._gateway.queues.watching(subscription, in_flight):
                await self._exchange(deliver, lambda request: self._handle_for_queue(subscription, request, in_flight))
            in_flight.caller_left(is_orderly=not self._context.cancelled())
        except BaseException as error:
            # If a server has ended the call, the caller may still be working, so its leases must last.
            if not self._gateway.streams.is_stopped and not isinstance(error, RetriableError | NotAuthenticated):
                in_flight.caller_left(is_orderly=False)
            raise
        finally:
            in_flight.close()

    async def _handle_for_queue(self, subscription: Subscription, request: Request, via: InFlightTask) -> None:
        queues, acknowledged = self._gateway.queues, set[str]()
        match request.WhichOneof("request"):
            case "ack":
                expired = await queues.ack(subscription, request.ack.receipts, via)
                acknowledged = set(request.ack.receipts).difference(expired)
            case "nack":
                delay_s = _in_range("delay_seconds", request.nack.delay_seconds, 0, DURATION_S_MAX)
                has_delay = request.nack.HasField("delay_seconds")
                expired = await queues.nack(subscription, request.nack.receipts, delay_s if has_delay else None, via)
            case "extend":
                visibility_s = _visibility(request.extend.visibility_timeout_seconds)
                self._responses.heard(visibility_s)
                expired = await queues.extend(subscription, request.extend.receipts, visibility_s, via)
            case "release":
                delay_s = _in_range("delay_seconds", request.release.delay_seconds, 0, DURATION_S_MAX)
                expired = await queues.release(subscription, request.release.receipts, delay_s, via)
            case "dead_letter":
                receipts = request.dead_letter.receipts
                expired = await queues.dead_letter(subscription, receipts, request.dead_letter.reason, via)
                acknowledged = set(receipts).difference(expired)
            case _:
                raise InvalidArgument(
                    "after `open`, a request must be `ack`, `nack`, `extend`, `release` or `dead_letter`"
                )
        if acknowledged or expired:
            await self._responses.confirm(pb.SubscribeResponse(acknowledged=sorted(acknowledged), expired=expired))

    # --- streams ---

    async def _run_stream(self, subscription: Subscription, start: Start, options: Request.Open) -> None:
        if options.max_in_flight or options.max_deliveries or options.visibility_timeout_seconds:
            raise InvalidArgument("only a queue has max_in_flight, visibility_timeout_seconds and max_deliveries")
        async with (
            self._gateway.callers.client(self._token) as client,
            client.stream_consumer(
                subscription.topic, subscription=subscription.name, where=dict(_filter(options)), start=start
            ) as consumer,
        ):
            await self._exchange(
                lambda: self._deliver_from_stream(subscription, consumer),
                lambda request: self._handle_for_stream(subscription, consumer, request),
            )

    async def _deliver_from_stream(self, subscription: Subscription, consumer: StreamConsumer) -> None:
        received = await consumer.receive_batch(RECEIVED_MAX)
        receipts = (
            Receipt(one.batch.shard, one.batch.offsets[one.index], one.batch.cursor_version) for one in received
        )
        await self._send(received, [receipt.text(subscription) for receipt in receipts])

    async def _handle_for_stream(self, subscription: Subscription, consumer: StreamConsumer, request: Request) -> None:
        if not request.HasField("ack"):
            raise InvalidArgument("a stream subscription accepts only `ack`: use a queue for `nack` and `extend`")
        texts: Sequence[str] = request.ack.receipts
        receipts: dict[Receipt, str] = {}
        for start in range(0, len(texts), RECEIPTS_MAX):
            receipts |= parse_receipts(texts[start : start + RECEIPTS_MAX], subscription)[0]
        own = {shard for shard in {one.shard for one in receipts} if await core_of(consumer).has_had(shard)}
        current = [receipt for receipt in receipts if receipt.shard in own and _is_current(receipt, consumer)]
        for acknowledgement in [
            consumer.ack_up_to(received_id(one.shard, one.offset, one.cursor_version)) for one in current
        ]:
            await acknowledgement
        # The broker ignores an acknowledgement that a seek has overtaken.
        done = {receipts[receipt] for receipt in current if _is_current(receipt, consumer)}
        acknowledged, expired = [one for one in texts if one in done], [one for one in texts if one not in done]
        await self._responses.confirm(pb.SubscribeResponse(acknowledged=acknowledged, expired=expired))


def _is_current(receipt: Receipt, consumer: StreamConsumer) -> bool:
    """Returns whether the receipt is from after the last seek, and this consumer has received its message."""
    fetcher = core_of(consumer).fetcher_of(receipt.shard)
    if not isinstance(fetcher, StreamFetcher):
        return core_of(consumer).may_have_had(receipt.shard)  # The shard was fully acknowledged and then deleted.
    return receipt.cursor_version == fetcher.cursor_version and receipt.offset < fetcher.received_end


def _visibility(seconds: float) -> float:
    return _in_range("visibility_timeout_seconds", seconds, VISIBILITY_S_MIN, DURATION_S_MAX)


def _in_range(name: str, value: float, minimum: float, maximum: float) -> float:
    if not minimum <= value <= maximum:
        raise InvalidArgument(f"{name} must be {minimum:g} to {maximum:g} ({name}=`{value}`)")
    return value


def _filter(options: Request.Open) -> Filter:
    return checked_filter({name: list(accepted.values) for name, accepted in options.where.items()})
