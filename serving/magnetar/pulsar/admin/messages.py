"""The routes that show single messages and their ids."""

import base64
import json
import re
from datetime import UTC, datetime, timedelta
from http import HTTPStatus

from magnetar.node.authorization import Resource, Rule
from magnetar.pulsar import ids
from magnetar.pulsar.admin.call import Binary, Call, HttpProblem
from magnetar.pulsar.protocol.frames import parse_content
from magnetar.pulsar.translation.inward import TIME_MS_MAX
from magnetar.pulsar.translation.outward import Outgoing
from magnetar.v1 import admin_pb2 as pb
from magnetar.wire.batch import BODY_BYTES_MAX, MalformedBatch, count_of
from magnetar.wire.pulsar import commands_pb2

POSITION_MAX = 1_000
"""Clients peek by asking for one position after another, and each request reads all earlier messages."""

_EPOCH = datetime.fromtimestamp(0, UTC)


async def last_id(call: Call) -> dict[str, int]:
    call.context.check(Rule.CONSUME, Resource(call.name.topic))
    shard_id = await call.only_shard_id()
    found = await call.ask_owner(shard_id, last_batch=True)
    shown = {"ledgerId": _ledger(shard_id, found), "entryId": ids.NO_ID, "partitionIndex": call.name.partition}
    if found.HasField("last_batch"):
        first, batch = found.last_batch.first_offset, found.last_batch.batch
        outgoing = Outgoing(batch, 0, BODY_BYTES_MAX)
        shown["entryId"] = ids.whole_entry(first) if outgoing.is_send else ids.lone_entry(first + count_of(batch) - 1)
        if outgoing.is_send and outgoing.batch_size:
            shown |= {"batchIndex": outgoing.batch_size - 1, "batchSize": outgoing.batch_size}
    return shown


async def peek(call: Call) -> Binary:
    """Returns the unacknowledged message at a position, which counts from 1."""
    left, shard_id = call.path_number("position"), await call.only_shard_id()
    if not 1 <= left <= POSITION_MAX:
        raise HttpProblem(f"the position must be from 1 to {POSITION_MAX}: for later messages, use a reader")
    request = pb.PeekSubscriptionRequest(topic=call.name.topic, subscription=call.subscription, shard_id=shard_id)
    while True:
        request.limit = left
        page = await call.native(request, pb.PeekSubscriptionResponse)
        found = [(batch, one.index) for batch in page.batches if batch.shard_id == shard_id for one in batch.messages]
        if len(found) >= left:
            return _message(*found[left - 1], _ledger(shard_id, await call.ask_owner(shard_id)))
        if not found or not page.more:
            raise HttpProblem("the subscription has no message at this position", HTTPStatus.NOT_FOUND)
        left, request.first_offset = left - len(found), found[-1][0].first_offset + found[-1][1] + 1


async def by_id(call: Call) -> Binary:
    """Returns the message that has an id, or all messages of a batch if the id is that of the batch."""
    call.context.check(Rule.CONSUME, Resource(call.name.topic))
    if not all(re.fullmatch("[0-9]{1,19}", call.variables[name]) for name in ("ledger", "entry")):
        raise HttpProblem("the ledger id and the entry id must be whole numbers of at most 19 digits")
    ledger, entry, shard_id = int(call.variables["ledger"]), int(call.variables["entry"]), await call.only_shard_id()
    found = await call.ask_owner(shard_id, batch_at=ids.offset_of(entry))
    batch = found.batch_at
    index, present = ids.offset_of(entry) - batch.first_offset, {one.index for one in batch.messages}
    if ledger == _ledger(shard_id, found) and index in present:
        if ids.is_lone(entry):
            return _message(batch, index, ledger)
        if ids.is_whole(entry) and index == 0 and len(present) == count_of(batch.batch):
            return _message(batch, index, ledger, as_sent=True)
    raise HttpProblem("the topic has no message with this id, or a part of its batch was removed", HTTPStatus.NOT_FOUND)


def _message(batch: pb.PeekedBatch, index: int, ledger: int, *, as_sent: bool = False) -> Binary:
    try:
        outgoing = Outgoing(batch.batch, batch.publish_time_us, 2 * BODY_BYTES_MAX)
        envelope, payload = parse_content(memoryview(outgoing.whole() if as_sent else outgoing.lone(index)))
    except MalformedBatch as error:
        raise HttpProblem(f"the message cannot be shown: {error}") from None
    if envelope.encryption_keys or envelope.chunk_count > 1:
        raise HttpProblem("the message is encrypted or chunked: use a reader")
    is_whole = as_sent or (outgoing.is_send and not outgoing.batch_size)
    entry = (ids.whole_entry if is_whole else ids.lone_entry)(batch.first_offset + index)
    pairs = map(commands_pb2.MessageProperty.FromString, envelope.properties)
    headers = {
        "Message-ID": f"{ledger}:{entry}",
        "num-batch-message": str(outgoing.batch_size) if as_sent and outgoing.batch_size else "",
        "publish-time": _time(envelope.publish_time_ms),
        "event-time": _time(envelope.event_time_ms),
        "deliver-at-time": _time(envelope.deliver_at_ms),
        "producer-name": envelope.producer if _fits_header(envelope.producer) else "",
        "sequence-id": str(envelope.sequence),
        "null-value": "true" * envelope.value_is_null,
        "Base64-schema-version": base64.b64encode(envelope.schema_version).decode(),
        "Base64-ordering-key": base64.b64encode(envelope.ordering_key).decode(),
        "PROPERTY": json.dumps(
            {one.name.decode(errors="replace"): one.value.decode(errors="replace") for one in pairs}
        ),
    }
    key = envelope.key.decode(errors="replace")
    headers["partition-key"] = key if _fits_header(key) else base64.b64encode(envelope.key).decode()
    headers["partition-key-b64-encoded"] = "true" * (envelope.key_is_base64 or not _fits_header(key))
    return Binary(bytes(payload), {f"X-Pulsar-{name}": value for name, value in headers.items() if value})


def _fits_header(text: str) -> bool:
    return text.isascii() and text.isprintable() and text == text.strip()


def _time(time_ms: int) -> str:
    is_valid = 0 < time_ms <= TIME_MS_MAX
    return (_EPOCH + timedelta(milliseconds=time_ms)).isoformat(timespec="milliseconds") if is_valid else ""


def _ledger(shard_id: int, found: pb.DescribeShardResponse) -> int:
    return ids.ledger_id_of(shard_id, found.traffic.created_us, found.traffic.lost_ends)
