"""Converts between the messages of the gRPC API and those of the client library, and sends them to the caller."""

import asyncio
import sys
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any

from google.protobuf.message import DecodeError
from google.protobuf.message import Message as Protobuf

from magnetar.api.v1 import gateway_pb2 as pb
from magnetar.client import InvalidArgument, Message
from magnetar.gateway.core.errors import RequestTooLarge, Stalled
from magnetar.gateway.core.gateway import Gateway
from magnetar.gateway.core.properties import combined, separated
from magnetar.gateway.core.publishing import NewMessages
from magnetar.gateway.settings import REQUEST_BYTES_MAX

GROUP_BYTES_MAX = 16 << 10
"""The memory of the confirmations that may join one waiting confirmation."""


def parse[P: Protobuf](kind: type[P], data: bytes | None, *, may_be_large: bool = False) -> P:
    if data and len(data) > REQUEST_BYTES_MAX and not may_be_large:
        raise RequestTooLarge(f"a request may have at most {REQUEST_BYTES_MAX} bytes: split it")
    try:
        return kind.FromString(data or b"")
    except DecodeError:
        raise InvalidArgument(f"the request is not a valid {kind.DESCRIPTOR.full_name}") from None


def new_messages(given: Sequence[pb.NewMessage], deliver_after_s: float | None = None) -> NewMessages:
    listed = list(given)
    # Merging all messages is the fastest way to learn which optional fields any of them has.
    merged = pb.NewMessage()
    for one in listed:
        merged.MergeFrom(one)
    keys = times = properties = None
    if merged.HasField("key"):
        keys = [one.key if one.HasField("key") else None for one in listed]
    if merged.HasField("event_time"):
        times = [_event_time(one) if one.HasField("event_time") else None for one in listed]
    if merged.properties or merged.binary_properties:
        properties = [combined(one.properties, one.binary_properties) for one in listed]
    idempotency_keys = [one.idempotency_key or None for one in listed] if merged.idempotency_key else None
    return NewMessages([one.payload for one in listed], keys, properties, times, idempotency_keys, deliver_after_s)


def _event_time(message: pb.NewMessage) -> datetime:
    try:
        return message.event_time.ToDatetime(UTC)
    except ValueError, OverflowError:
        raise InvalidArgument("an event time must be a valid timestamp in the years 1 to 9999") from None


def converted(message: Message, receipt: str = "") -> pb.Message:
    key = message.key
    properties, binary_properties = separated(message.properties)
    result = pb.Message(
        id=str(message.id),
        original_id=str(message.original_id),
        idempotency_key=message.idempotency_key,
        payload=message.payload,
        key=key.encode() if isinstance(key, str) else key,
        properties=properties,
        binary_properties=binary_properties,
        redelivery_count=message.redelivery_count,
        receipt=receipt,
        deleted=message.deleted,
    )
    result.publish_time.FromMicroseconds(message.batch.publish_time_us)
    if (time := message.event_time) is not None:
        result.event_time.FromDatetime(time)
    return result


class Responses:
    """Sends the responses of one call, one at a time.

    Attributes:
        stalled_s: How long the caller may neither read a response nor send a request.
    """

    def __init__(self, gateway: Gateway, context: Any) -> None:
        self.stalled_s = gateway.limits.stalled_s
        self._gateway = gateway
        self._context = context
        self._loop = asyncio.get_running_loop()
        self._turn = asyncio.Lock()
        self._busy_until_s = 0.0
        self._timeout: asyncio.Timeout | None = None
        self._group: list[bytes] = []
        """The latest group of confirmations, while it waits for its turn."""
        self._group_bytes = 0

    async def send(self, response: pb.SubscribeResponse | pb.ReadResponse) -> None:
        """Waits until gRPC has accepted the response. Raises Stalled if the caller has stopped reading."""
        async with self._turn:
            await self._write(response.SerializeToString())
        self._gateway.metrics.delivered.inc(len(response.messages))

    async def confirm(self, response: pb.SubscribeResponse) -> None:
        """Like `send`, but returns at once if the response can join a group that is waiting for its turn.

        A caller reads nothing while it works through a response. If each of its requests waited, they would reach the
        limit on concurrent requests, and its later acknowledgements would not be handled.
        """
        data = response.SerializeToString()
        self._group_bytes += sys.getsizeof(data)
        if self._group and self._group_bytes <= GROUP_BYTES_MAX:
            self._group.append(data)
            return
        group = self._group = [data]
        self._group_bytes = 0
        async with self._turn:
            if self._group is group:
                self._group = []
            for one in group:
                await self._write(one)

    def heard(self, busy_s: float = 0.0) -> None:
        """Restarts the caller's time to read, because it has sent a request. `busy_s` can make that time longer."""
        self._busy_until_s = max(self._busy_until_s, self._loop.time() + max(busy_s, self.stalled_s))
        if self._timeout is not None and not self._timeout.expired():
            self._timeout.reschedule(self._busy_until_s)

    async def _write(self, data: bytes) -> None:
        self._timeout = asyncio.timeout_at(max(self._busy_until_s, self._loop.time() + self.stalled_s))
        try:
            async with self._timeout:
                await self._context.write(data)
        except TimeoutError:
            raise Stalled(f"the caller has not read a response for {self.stalled_s:g} seconds") from None
        finally:
            self._timeout = None

    async def cancel_between(self, sender: asyncio.Task[None]) -> None:
        """Cancels a task between two writes, because gRPC accepts no further response after an interrupted write."""
        async with self._turn:
            sender.cancel()
