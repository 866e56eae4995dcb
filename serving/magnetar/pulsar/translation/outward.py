"""Turns a stored batch of any protocol into the content of deliveries. `inward.py` is the other direction."""

import base64
import struct
from collections.abc import Sequence
from contextlib import suppress
from functools import cached_property
from itertools import chain

from google.protobuf.message import DecodeError, EncodeError

from magnetar.pulsar.protocol.frames import content_of
from magnetar.pulsar.translation.inward import Described
from magnetar.wire import compression
from magnetar.wire.batch import PULSAR, BatchBody, Codec, MalformedBatch, decode_single, extensions, parse_header
from magnetar.wire.columns import decode_properties, property_bytes
from magnetar.wire.pulsar import commands_pb2 as pb
from magnetar.wire.pulsar.extension import SendDetails, decode_details, plain_details

OTHER_PRODUCER = "magnetar"
"""The producer name of the messages of other protocols."""

_DELIVERY_BYTES_MAX = 128
"""The most bytes that a frame has before its content."""
_SIZE = struct.Struct(">I")
_parse_envelope = pb.Envelope.FromString


class Outgoing:
    """A stored batch, whose body is decoded on first use. All members may raise MalformedBatch.

    Args:
        software: The name of the client's library.

    Attributes:
        is_send: Whether the batch has all the messages of one Send, and may therefore be delivered with `whole`.
    """

    def __init__(
        self, batch: bytes | memoryview, publish_time_us: int, frame_bytes_max: int, software: str = ""
    ) -> None:
        self._batch, self._is_for_go = batch, software.startswith(("Pulsar Go", "Pulsar-Go"))
        self._content_bytes_max = frame_bytes_max - _DELIVERY_BYTES_MAX
        header = self._header = parse_header(batch, check=False)
        stored = dict(extensions(batch, header)).get(PULSAR)
        self._is_foreign = stored is None
        if stored is None:
            self._details = SendDetails(b"", range(header.first_sequence, header.last + 1), 0, is_complete=False)
        else:
            self._details = decode_details(stored, header.count)
        self.is_send = self._details.is_complete
        self._shared = pb.Envelope(producer=OTHER_PRODUCER, publish_time_ms=publish_time_us // 1000, sequence=0)
        try:
            self._shared.MergeFromString(self._details.envelope)
        except DecodeError:
            raise MalformedBatch("the envelope of a Pulsar message is damaged") from None
        self._is_opaque = bool(self._shared.encryption_keys) or self._shared.chunk_count > 1

    @property
    def batch_size(self) -> int:
        """The number of messages that a client finds in `whole`, or 0 if it finds one that is not in a batch.

        An encrypted Send has one offset, whatever its size.
        """
        if self._is_opaque:
            return max(self._shared.batch_size, 0)
        count = self._header.count
        return count if count > 1 or self._shared.batch_size or self.needs_batch(0) else 0

    def needs_batch(self, index: int) -> bool:
        """Returns whether `lone` gives a batch of one, because Go's client would discard the message as empty.

        Other clients get no such batch, because a Java consumer without a receiver queue closes itself on any batch.
        """
        return self._is_for_go and not self._body.payloads[index] and not (self._properties and self._properties[index])

    def whole(self) -> bytes:
        """Returns the content of a delivery of all messages, in the form in which they were sent."""
        if self._is_opaque or not self.batch_size:
            return self.lone(0)
        return self._batched(slice(None))

    def lone(self, index: int) -> bytes:
        """Returns the content of a delivery of one message."""
        value, part = self._body.payloads[index], slice(index, index + 1)
        if self._is_opaque:
            return content_of(self._shared.SerializeToString(), value)
        if not value and self.needs_batch(index):
            return self._batched(part)
        envelope = self._envelope(self._details.sequences[index])
        envelope.ClearField("batch_size")
        self._describe([envelope], part)
        return self._content(envelope, value)

    @cached_property
    def _body(self) -> BatchBody:
        return BatchBody(self._batch, self._header, may_be_chunk=self._is_opaque)

    @cached_property
    def _properties(self) -> list[list[bytes]]:
        stored = self._body.encoded_properties
        if not stored:
            return []
        encoded = _EncodedPairs().__getitem__
        translated = {one: list(map(encoded, decode_properties(one).items())) if one else [] for one in set(stored)}
        return list(map(translated.__getitem__, stored))

    def _envelope(self, sequence: int) -> pb.Envelope:
        envelope = pb.Envelope()
        envelope.CopyFrom(self._shared)
        envelope.sequence = sequence
        return envelope

    def _batched(self, part: slice) -> bytes:
        body = self._body
        values, sequences = body.payloads[part], self._details.sequences[part]
        if body.keys or self._properties or body.event_times or body.deleted or self._details.extras:
            items = [pb.Item() for _ in values]
            self._describe(items, part)
        else:
            items = [pb.Item()] * len(values)  # Creating an item costs more than changing and encoding it.
        heads = []
        for item, size, sequence in zip(items, map(len, values), sequences, strict=True):
            item.value_bytes, item.sequence = size, sequence
            heads.append(item.SerializePartialToString())
        envelope = self._envelope(sequences[0])
        envelope.batch_size = len(items)
        sizes = map(_SIZE.pack, map(len, heads))
        return self._content(envelope, b"".join(chain.from_iterable(zip(sizes, heads, values, strict=True))))

    def _describe(self, messages: Sequence[Described], part: slice) -> None:
        body = self._body
        if body.keys:
            for one, key in zip(messages, body.keys[part], strict=True):
                if key is not None:
                    one.key = key
                    if self._is_foreign and not _is_text(key):
                        one.key, one.key_is_base64 = base64.b64encode(key), True
        if self._properties:
            for one, pairs in zip(messages, self._properties[part], strict=True):
                one.properties.extend(pairs)
        if body.event_times:
            for one, time_us in zip(messages, body.event_times[part], strict=True):
                if time_us is not None and time_us > 0:
                    one.event_time_ms = time_us // 1000
        if self._is_foreign and body.deleted:
            for one, is_deleted in zip(messages, body.deleted[part], strict=True):
                one.value_is_null = bool(is_deleted)
        if self._details.extras:
            for one, extras in zip(messages, self._details.extras[part], strict=True):
                _add_extras(one, extras)

    def _content(self, envelope: pb.Envelope, payload: bytes) -> bytes:
        """Compresses only if that makes the frame fit. Not every client limits the size of a plain frame."""
        envelope.plain_bytes = len(payload)
        plain = content_of(envelope.SerializeToString(), payload)
        if len(plain) <= self._content_bytes_max:
            return plain
        envelope.codec = pb.Envelope.ZSTD
        compressed = content_of(envelope.SerializeToString(), compression.compress(Codec.ZSTD, payload))
        return compressed if len(compressed) <= self._content_bytes_max else plain


class UnbatchedSends:
    """Translates the usual message of a producer that does not batch, several times as fast as `Outgoing.whole`."""

    def __init__(self, frame_bytes_max: int) -> None:
        self._content_bytes_max = frame_bytes_max - _DELIVERY_BYTES_MAX
        self._encoded_pair = _EncodedPairs().__getitem__

    def content(self, batch: bytes | memoryview) -> bytes | None:
        """Returns the content of the batch's delivery, or None if the batch needs `Outgoing`."""
        if (single := decode_single(bytes(batch))) is None:
            return None
        value, key, properties, time_us, found = single
        if not value or (details := plain_details(found.get(PULSAR, b""))) is None:
            return None
        try:
            envelope = _parse_envelope(details[0])
            if envelope.batch_size or envelope.encryption_keys or envelope.chunk_count:
                return None
            envelope.ClearField("batch_size")
            envelope.sequence, envelope.plain_bytes = details[1], len(value)
            if key is not None:
                envelope.key = key
            if properties:
                envelope.properties.extend(map(self._encoded_pair, decode_properties(properties).items()))
            if time_us is not None and time_us > 0:
                envelope.event_time_ms = time_us // 1000
            content = content_of(envelope.SerializeToString(), value)
        except DecodeError, EncodeError, MalformedBatch:  # An envelope without its required fields cannot be encoded.
            return None
        return content if len(content) <= self._content_bytes_max else None


class _EncodedPairs(dict[tuple[str, str], bytes]):
    """Encodes each distinct property of a batch once."""

    def __missing__(self, pair: tuple[str, str]) -> bytes:
        one = pb.MessageProperty(name=property_bytes(pair[0]), value=property_bytes(pair[1]))
        return self.setdefault(pair, one.SerializePartialToString())


def _is_text(key: bytes) -> bool:
    if key.isascii():
        return True
    with suppress(UnicodeDecodeError):
        return bool(key.decode())
    return False


def _add_extras(one: Described, encoded: bytes) -> None:
    try:
        extras = pb.Item.FromString(encoded)
    except DecodeError:
        raise MalformedBatch("the details of a Pulsar message are damaged") from None
    for field, value in extras.ListFields():
        if field.name not in ("value_bytes", "properties"):
            setattr(one, field.name, value)
    if extras.key_is_base64 and one.key:
        one.key = base64.b64encode(one.key)
