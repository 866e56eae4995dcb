"""Turns a Send into the parts of one native batch, so that other protocols need no decoder for Pulsar's format.

Values, keys, properties and event times become columns. Everything else goes into the extension PULSAR. The work is
done column by column, and a column that no message uses costs nothing per message.
"""

import base64
import struct
from array import array
from collections.abc import Mapping, Sequence
from typing import NamedTuple, TypeAlias

from google.protobuf.message import DecodeError

from magnetar.pulsar.protocol.errors import Refusal
from magnetar.pulsar.protocol.frames import COMMAND_BYTES_MAX
from magnetar.pulsar.translation.codecs import decompress
from magnetar.wire import selection
from magnetar.wire.batch import CHUNK, DELIVER_AT, TOMBSTONES, Codec, Columns
from magnetar.wire.pulsar import commands_pb2 as pb
from magnetar.wire.pulsar.extension import CHUNK_PLACE, DUE_TIME, ENCRYPTED_PROPERTY, SendDetails
from magnetar.wire.slots import SLOTS, slots_of

MESSAGES_MAX = 100_000
"""The maximum number of messages in a Send."""
PLAIN_BYTES_MAX = 32 << 20
"""The maximum size of a compressed Send after decompression."""
CHUNKED_BYTES_MAX = 128 << 20
CHUNKS_MAX = 10_000
TIME_MS_MAX = 253_402_300_799_999
"""The end of the year 9999. Other clients cannot represent a later event time."""
NO_ENCRYPTION = "a compacted topic cannot read the keys of encrypted messages: use another topic, or no encryption"

Described: TypeAlias = pb.Item | pb.Envelope
"""The description of one message."""

_SIZE = struct.Struct(">I")


class Incoming(NamedTuple):
    """A translated Send.

    Attributes:
        routing_keys: The ordering key, or else the key, of each message. None if no message has either.
        extensions: The batch's extensions other than PULSAR.
        chunk: If the Send is a chunk: the id of its message, its index, and the number of chunks.
    """

    columns: Columns
    routing_keys: Sequence[bytes | None] | None
    codec: Codec
    details: SendDetails
    extensions: list[tuple[int, bytes]]
    chunk: tuple[str, int, int] | None = None

    def slots(self, first_slot: int, last_slot: int) -> array[int] | None:
        """Returns the slots within a shard's range. Clients choose partitions by other hashes, so keys are folded."""
        if self.routing_keys is None:
            return None
        slots, width = slots_of([key or b"" for key in self.routing_keys]), last_slot - first_slot + 1
        return slots if width == SLOTS else array("H", [first_slot + (slot - first_slot) % width for slot in slots])


def translate(envelope: pb.Envelope, payload: memoryview, bytes_max: int, *, is_compacted: bool = False) -> Incoming:
    """Translates a Send whose payload may have `bytes_max` bytes. Raises Refusal."""
    _check(envelope, len(payload), bytes_max)
    try:
        if envelope.chunk_count > 1:
            incoming = _chunk(envelope, payload, is_compacted)
        elif not envelope.encryption_keys:
            incoming = _readable(envelope, payload, is_compacted)
            if envelope.codec and envelope.plain_bytes > bytes_max:  # It must fit into a delivery, which uses zstd.
                incoming = incoming._replace(codec=Codec.ZSTD)
        elif is_compacted:
            raise Refusal(NO_ENCRYPTION)
        else:
            incoming = _opaque(envelope, payload)
    except DecodeError, struct.error, ValueError:
        raise Refusal("the batch, a key or a property cannot be decoded") from None
    if envelope.deliver_at_ms > 0 and not (incoming.chunk and envelope.chunk_index):
        incoming.extensions.append((DELIVER_AT, DUE_TIME.pack(min(envelope.deliver_at_ms, TIME_MS_MAX) * 1000)))
    return incoming


def _check(envelope: pb.Envelope, size_bytes: int, bytes_max: int) -> None:
    has = envelope.HasField
    if envelope.codec and envelope.chunk_count <= 1 and envelope.plain_bytes > max(PLAIN_BYTES_MAX, bytes_max):
        raise Refusal(
            "the message or batch is too large before compression: send less "
            f"(bytes=`{envelope.plain_bytes}` max=`{PLAIN_BYTES_MAX}`)"
        )
    if has("transaction_low") or has("transaction_high"):
        raise Refusal("Pulsar's transactions are not supported: send the message outside a transaction")
    if has("marker") or has("source_cluster"):
        raise Refusal("Pulsar's geo-replication is not supported: copy the messages with a consumer and a producer")
    if size_bytes > bytes_max:
        raise Refusal(f"the message or batch is too large: send less (bytes=`{size_bytes}` max=`{bytes_max}`)")
    if has("batch_size") and not 1 <= envelope.batch_size <= MESSAGES_MAX:
        raise Refusal(f"a batch must have 1 to {MESSAGES_MAX} messages (messages=`{envelope.batch_size}`)")
    if not envelope.IsInitialized():
        raise Refusal("the message lacks its producer, its sequence id or its publish time")


def _readable(envelope: pb.Envelope, payload: memoryview, is_compacted: bool) -> Incoming:
    data, codec = decompress(envelope.codec, payload, envelope.plain_bytes) if envelope.codec else (bytes(payload), 0)
    messages: Sequence[Described]
    union: Described
    if envelope.batch_size:
        messages, values, union = _split(data, envelope.batch_size)
    else:
        messages, values, union = [envelope], [data], envelope
    has = union.HasField
    sequences = [one.sequence for one in messages] if has("sequence") else [envelope.sequence] * len(values)
    keys, routing_keys = _keys(messages, union)
    times = [one.event_time_ms for one in messages] if has("event_time_ms") else []
    columns = Columns(values, keys, _properties(messages) if union.properties else None, _event_times(times))
    may_delete = has("value_is_null") or (is_compacted and b"" in values)
    extensions = _tombstones(messages, values, is_compacted) if may_delete else []
    has_extras = (
        any(map(has, ("ordering_key", "key_is_null", "value_is_null")))
        or max(times, default=0) > TIME_MS_MAX
        or (has("key_is_base64") and any(one.key_is_base64 for one in messages))  # Java also sends False.
    )
    extras = list(map(_extras, messages)) if has_extras else ()
    details = SendDetails(_shared_fields(envelope), sequences, max(envelope.highest_sequence, max(sequences)), extras)
    return Incoming(columns, routing_keys, Codec(codec), details, extensions)


def _chunk(envelope: pb.Envelope, payload: memoryview, is_compacted: bool) -> Incoming:
    index, count = envelope.chunk_index, envelope.chunk_count
    if is_compacted:
        raise Refusal("a compacted topic cannot store chunked messages: send smaller messages, or use another topic")
    if envelope.chunked_bytes > CHUNKED_BYTES_MAX or count > CHUNKS_MAX:
        raise Refusal(
            f"a chunked message may have {CHUNKED_BYTES_MAX} bytes in {CHUNKS_MAX} chunks: send less "
            f"(bytes=`{envelope.chunked_bytes}` chunks=`{count}`)"
        )
    if not 0 <= index < count or envelope.HasField("batch_size"):
        raise Refusal(f"the chunk is part of a batch, or has an invalid index (index=`{index}` chunks=`{count}`)")
    extensions = [(CHUNK, CHUNK_PLACE.pack(index, count))]
    return _opaque(envelope, payload)._replace(extensions=extensions, chunk=(envelope.chunked_id, index, count))


def _opaque(envelope: pb.Envelope, payload: memoryview) -> Incoming:
    """Keeps the payload as one message, and the whole envelope, which a consumer needs to decrypt or assemble it."""
    keys, routing_keys = _keys([envelope], envelope)
    marks = {ENCRYPTED_PROPERTY: "true"} if envelope.encryption_keys else {}
    properties = {**(_properties([envelope])[0] or {}), **marks}
    columns = Columns([bytes(payload)], keys, [properties], _event_times([envelope.event_time_ms]))
    highest = max(envelope.sequence, envelope.highest_sequence)
    details = SendDetails(envelope.SerializeToString(), [envelope.sequence], highest)
    return Incoming(columns, routing_keys, Codec.NONE, details, [])


def _split(data: bytes, count: int) -> tuple[list[pb.Item], list[bytes], pb.Item]:
    """Returns the items and values of a batch, and an item that has every field that any of the items has."""
    size_at, parse = _SIZE.unpack_from, pb.Item.FromString
    encoded, items, values = [], [], []
    end = 0
    for _ in range(count):
        (size,) = size_at(data, end)
        start = end + 4 + size
        head = data[end + 4 : start]
        item = parse(head)
        end = start + item.value_bytes
        if end < start or size > COMMAND_BYTES_MAX:
            raise ValueError("a size is out of range")
        encoded.append(head)
        items.append(item)
        values.append(data[start:end])
    if end != len(data):
        raise ValueError("the messages do not fill the batch")
    return items, values, parse(b"".join(encoded))


def _keys(
    messages: Sequence[Described], union: Described
) -> tuple[list[bytes | None] | None, list[bytes | None] | None]:
    """Returns the keys and the routing keys. Raises ValueError if a binary key is not in Base64."""
    keys: list[bytes | None] | None = None
    if union.HasField("key"):
        keys = [one.key or (b"" if one.HasField("key") else None) for one in messages]
        if union.HasField("key_is_base64"):
            pairs = zip(messages, keys, strict=True)
            keys = [base64.b64decode(key, validate=True) if key and one.key_is_base64 else key for one, key in pairs]
    if not union.HasField("ordering_key"):
        return keys, keys
    return keys, [one.ordering_key or key for one, key in zip(messages, keys or [None] * len(messages), strict=True)]


def _properties(messages: Sequence[Described]) -> list[Mapping[str, str] | None]:
    pair = _Pairs().__getitem__
    return [dict(map(pair, one.properties[:])) for one in messages]


class _Pairs(dict[bytes, tuple[str, str]]):
    """Decodes each distinct property of a Send once."""

    def __missing__(self, encoded: bytes) -> tuple[str, str]:
        one = pb.MessageProperty.FromString(encoded)
        pair = self[encoded] = one.name.decode("utf-8", "surrogateescape"), one.value.decode("utf-8", "surrogateescape")
        return pair


def _tombstones(messages: Sequence[Described], values: list[bytes], is_compacted: bool) -> list[tuple[int, bytes]]:
    mask = bytes(not value and (is_compacted or one.value_is_null) for one, value in zip(messages, values, strict=True))
    return [(TOMBSTONES, selection.pack(mask))] if 1 in mask else []


def _event_times(times_ms: Sequence[int]) -> list[int | None] | None:
    return [time * 1000 if 0 < time <= TIME_MS_MAX else None for time in times_ms] or None


def _extras(one: Described) -> bytes:
    extras = pb.Item()
    for name in ("ordering_key", "key_is_base64", "key_is_null", "value_is_null"):
        if one.HasField(name):
            setattr(extras, name, getattr(one, name))
    if one.event_time_ms > TIME_MS_MAX:
        extras.event_time_ms = one.event_time_ms
    return extras.SerializePartialToString()


def _shared_fields(envelope: pb.Envelope) -> bytes:
    return pb.Envelope(
        producer=envelope.producer,
        publish_time_ms=envelope.publish_time_ms,
        deliver_at_ms=envelope.deliver_at_ms or None,
        schema_version=envelope.schema_version or None,
        external_schema=envelope.external_schema or None,
        batch_size=envelope.batch_size or None,
    ).SerializePartialToString()
