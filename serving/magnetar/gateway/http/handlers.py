"""The handlers of the operations on topics and subscriptions."""

import asyncio
import base64
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from magnetar.client import EndOfTopic, InvalidArgument, MagnetarError, Message, Start
from magnetar.client._tooling.messages import failed_attempts
from magnetar.client._tooling.values import checked_name, full_topic
from magnetar.gateway.core.errors import shown, status_of
from magnetar.gateway.core.gateway import offsets_of
from magnetar.gateway.core.leased_queue import QueueOptions
from magnetar.gateway.core.positions import position_text, positions_after, start_of
from magnetar.gateway.core.properties import separated
from magnetar.gateway.core.receipts import Subscription
from magnetar.gateway.core.sizes import parts_of, size_of
from magnetar.gateway.http.bodies import messages_in, receipts_in, with_idempotency_header
from magnetar.gateway.http.exchange import Exchange, error_body, json_text, message_text
from magnetar.gateway.settings import REQUEST_BYTES_MAX
from magnetar.text.message_json import all_described
from magnetar.wire.filters import Filter, InvalidFilter, parse_filter

EVENTS_AT_ONCE = 100
RECONNECT_MS = 1000
EVENT_STREAM = {"content-type": "text/event-stream; charset=utf-8", "x-accel-buffering": "no"}
"""The second header makes nginx forward each event at once."""

Values = Mapping[str, Any]
"""The parameters in a request's path and query."""


async def publish(exchange: Exchange, values: Values) -> None:
    content_type = exchange.headers.get("content-type", "")
    new = messages_in(await exchange.body(_topic(values)), content_type, values).traced(exchange.headers)
    name = "" if values["producer"] is None else checked_name("producer", values["producer"])
    if not name:  # Some HTTP libraries add the header to every request, and a sequence already prevents duplicates.
        new = with_idempotency_header(new, exchange.headers.getlist("idempotency-key"))
    new = replace(new, deliver_after_s=values["deliver_after"])
    ids = await exchange.gateway.publish(exchange.token, _topic(values), new, name, values["sequence"])
    await exchange.respond_json({"ids": ids})


async def read(exchange: Exchange, values: Values) -> None:
    messages, position, is_at_end = await exchange.while_connected(exchange.gateway.streams, _page(exchange, values))
    exchange.gateway.metrics.delivered.inc(len(messages))
    decoded = await exchange.gateway.values.of(exchange.token, messages)
    await exchange.respond_messages(_described(messages), decoded, position=position, at_end=is_at_end)


async def _page(exchange: Exchange, values: Values) -> tuple[list[Message], str, bool]:
    """Returns the messages, the position after them, and whether that is the end of the topic."""
    messages: list[Message] = []
    size_bytes, is_at_end = 0, True
    async with exchange.gateway.reader(
        exchange.token, _topic(values), start_of(values["start"]), follow=False
    ) as reader:
        with suppress(EndOfTopic):
            while len(messages) < values["max_messages"] and size_bytes < REQUEST_BYTES_MAX:
                messages.append(await reader.receive())
                size_bytes += size_of(messages[-1])
            is_at_end = all(position.at_end for position in reader.shards().values())
        position = position_text(offsets_of(reader))
    return messages, position, is_at_end


async def events(exchange: Exchange, values: Values) -> None:
    last_id = exchange.headers.get("last-event-id")
    start = _after_event(last_id) if last_id else start_of(values["start"])
    try:
        work = _follow(exchange, _topic(values), start, values["key"])
        await exchange.while_connected(exchange.gateway.streams, work)
    except MagnetarError as error:
        if not exchange.is_started:
            # After any status other than 200, a browser's EventSource gives up instead of reconnecting.
            if status_of(error).http not in (429, 503) or "text/event-stream" not in exchange.headers.get("accept", ""):
                raise
            await exchange.start(200, EVENT_STREAM)
        exchange.code = status_of(error).code
        event = f"event: problem\nretry: {RECONNECT_MS}\ndata: {json_text(error_body(exchange.code, str(error)))}\n\n"
        await exchange.write(event.encode(), is_last=True)


def _after_event(id: str) -> Start:
    try:
        return start_of(id)
    except InvalidArgument:
        raise InvalidArgument(
            f"the header Last-Event-ID must be the `id` of an event, such as p3_1200 (id=`{shown(id)}`)"
        ) from None


def _position_fields(headers: Mapping[str, str]) -> str:
    """Returns the type and the data of the first event, which carries the starting position as its id.

    Some EventSource libraries ignore the id of an event without data, and some readers take every line that begins with
    `data:` for a message. A field name without a colon, which the standard defines as an empty value, suits both.
    """
    is_new_source = "text/event-stream" in headers.get("accept", "") and "last-event-id" not in headers
    return "event: position\ndata\n" if is_new_source else ""


async def _follow(exchange: Exchange, topic: str, start: Start, key: str | None) -> None:
    gateway = exchange.gateway
    async with gateway.reader(exchange.token, topic, start, follow=True, key=key) as reader:
        await exchange.start(200, EVENT_STREAM)
        # With this id, a caller that reconnects before the first message misses nothing that was published meanwhile.
        last_id = position_text(offsets_of(reader))
        greeting = f"retry: {RECONNECT_MS}\nid: {last_id}\n"
        await exchange.write(f"{greeting}{_position_fields(exchange.headers)}\n".encode())
        while True:
            messages = await reader.receive_batch(EVENTS_AT_ONCE, gateway.limits.heartbeat_s)
            offsets = offsets_of(reader)
            positions = positions_after([message.id for message in messages], offsets)
            for part in parts_of(messages):
                decoded = await gateway.values.of(exchange.token, messages[part])
                events = zip(positions[part], map(message_text, _described(messages[part]), decoded), strict=True)
                await exchange.write("".join(f"id: {id}\ndata: {data}\n\n" for id, data in events).encode())
            position = position_text(offsets)
            if not messages:
                # The position of a quiet key moves with the topic. A caller that resumed at the key's last message
                # would be refused once retention has deleted that message.
                has_moved = key is not None and position != last_id
                await exchange.write(f"id: {position}\n\n".encode() if has_moved else b":\n\n")
            last_id = position
            gateway.metrics.delivered.inc(len(messages))


async def pull(exchange: Exchange, values: Values) -> None:
    body = (await exchange.body()).strip()
    acknowledged = None if body in (b"", b"{}") else receipts_in(body, "ack")
    work = _ack_and_pull(exchange, values, acknowledged or [])
    expired, deliveries = await exchange.while_connected(exchange.gateway.pulls, work)
    exchange.gateway.metrics.delivered.inc(len(deliveries))
    decoded = await exchange.gateway.values.of(exchange.token, [message for _, message in deliveries])
    others = {} if acknowledged is None else {"expired": expired}
    await exchange.respond_messages(_delivered(deliveries), decoded, **others)


async def _ack_and_pull(
    exchange: Exchange, values: Values, receipts: list[str]
) -> tuple[list[str], list[tuple[str, Message]]]:
    """Acknowledges and pulls concurrently, so that the acknowledgements and the leases can share a durable write."""
    queues, subscription = exchange.gateway.queues, _subscription(exchange, values)
    options = QueueOptions(values["max_deliveries"] or 0, values["key_ordered"], _filter(values["where"]))
    amounts = values["max_messages"], values["wait"], values["visibility_timeout"]
    worker_id = exchange.headers.get("worker-id", "")
    work = queues.pull(subscription, options, start_of(values["start"]), *amounts, worker_id)
    if not receipts:
        return [], await work
    pulling = asyncio.create_task(work)
    try:
        return await queues.ack(subscription, receipts), await pulling
    except BaseException:
        pulling.cancel()
        [pulled] = await asyncio.gather(pulling, return_exceptions=True)
        if isinstance(pulled, list):  # The caller never gets these messages.
            with suppress(MagnetarError):
                await queues.release(subscription, [receipt for receipt, _ in pulled], 0.0)
        raise


def _delivered(deliveries: Sequence[tuple[str, Message]]) -> list[dict[str, Any]]:
    objects = _described([message for _, message in deliveries])
    for fields, (receipt, message) in zip(objects, deliveries, strict=True):
        fields["receipt"] = receipt
        if fields["redelivery_count"] and (attempts := failed_attempts(message)):
            fields["failed_attempts"] = attempts
    return objects


def _filter(assignments: list[str]) -> Filter:
    try:
        return parse_filter(assignments)
    except InvalidFilter as error:
        raise InvalidArgument(f"`where`: {error}") from None


async def ack(exchange: Exchange, values: Values) -> None:
    receipts = receipts_in(await exchange.body())
    expired = await exchange.gateway.queues.ack(_subscription(exchange, values), receipts)
    await _finish(exchange, expired, _EXPIRED)


async def nack(exchange: Exchange, values: Values) -> None:
    receipts = receipts_in(await exchange.body())
    expired = await exchange.gateway.queues.nack(_subscription(exchange, values), receipts, values["delay"])
    await _finish(exchange, expired, _NOT_HELD)


async def extend(exchange: Exchange, values: Values) -> None:
    receipts, timeout_s = receipts_in(await exchange.body()), values["visibility_timeout"]
    expired = await exchange.gateway.queues.extend(_subscription(exchange, values), receipts, timeout_s)
    await _finish(exchange, expired, _NOT_HELD)


async def release(exchange: Exchange, values: Values) -> None:
    receipts = receipts_in(await exchange.body())
    expired = await exchange.gateway.queues.release(_subscription(exchange, values), receipts, values["delay"])
    await _finish(exchange, expired, _NOT_HELD)


async def dead_letter(exchange: Exchange, values: Values) -> None:
    receipts, reason = receipts_in(await exchange.body()), values["reason"] or ""
    expired = await exchange.gateway.queues.dead_letter(_subscription(exchange, values), receipts, reason)
    await _finish(exchange, expired, _NOT_HELD)


async def create_topic(exchange: Exchange, values: Values) -> None:
    await _no_body(exchange)
    await exchange.gateway.management.create_topic(exchange.token, _topic(values), values["ttl"], values["retention"])
    await exchange.respond(204)


async def create_subscription(exchange: Exchange, values: Values) -> None:
    await _no_body(exchange)
    await exchange.gateway.management.create_subscription(_subscription(exchange, values), values["start"])
    await exchange.respond(204)


async def backlog(exchange: Exchange, values: Values) -> None:
    await exchange.respond_json((await exchange.gateway.management.counts(_subscription(exchange, values)))._asdict())


async def purge(exchange: Exchange, values: Values) -> None:
    await _no_body(exchange)
    purged = await exchange.gateway.management.purge(
        _subscription(exchange, values), with_scheduled=values["scheduled"]
    )
    await exchange.respond_json({name: count for name, count in purged._asdict().items() if count is not None})


async def _no_body(exchange: Exchange) -> None:
    if (await exchange.body()).strip() not in (b"", b"{}"):
        raise InvalidArgument("this operation has no body: its options belong in the query")


_EXPIRED = (
    "these receipts have expired: the subscription was moved or created again, the cluster was upgraded, or the topic "
    "no longer has the messages"
)
_NOT_HELD = (
    "these receipts have expired: their visibility timeout has passed, the messages were acknowledged or nacked, "
    "or the subscription was moved"
)


async def _finish(exchange: Exchange, without_effect: list[str], problem: str) -> None:
    if without_effect:
        await exchange.refuse(409, "not_held", problem, receipts=without_effect)
    else:
        await exchange.respond(204)


def _described(messages: Sequence[Message]) -> list[dict[str, Any]]:
    objects = all_described(messages)
    for fields in objects:
        fields.setdefault("original_id", fields["id"])
        if fields["properties"]:
            fields["properties"], binary = separated(fields["properties"])
            if binary:
                fields["properties_base64"] = {name: base64.b64encode(one).decode() for name, one in binary.items()}
    return objects


def _topic(values: Values) -> str:
    return full_topic(f"{values['tenant']}/{values['namespace']}/{values['topic']}")


def _subscription(exchange: Exchange, values: Values) -> Subscription:
    return Subscription(exchange.token, _topic(values), checked_name("subscription", values["subscription"]))
