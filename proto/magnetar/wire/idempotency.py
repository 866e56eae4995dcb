"""How a message carries its idempotency key, and how a batch asks its shard to store each key only once.

The key is a property of the message, so that copies such as dead letters keep it. The property alone never makes a
broker drop a message. For that, the batch also needs the extension IDEMPOTENCY, which has a *fingerprint* for each
message, or zeros for a message without a key. Copies have no such extension.

A fingerprint is the message's slot (u16, big-endian), followed by a 14-byte BLAKE2b hash of its key and its idempotency
key. The slot tells a split which child inherits the fingerprint. A message without a key has the slot of its
idempotency key, so that a repeat reaches the same shard.

The broker itself computes a *checksum* of each payload, so that it notices a reused key whichever client sends it.

Pure: this module does no I/O.
"""

from collections.abc import Mapping, Sequence
from hashlib import blake2b
from zlib import crc32

from magnetar.wire.batch import (
    HEADER_SIZE,
    IDEMPOTENCY,
    BatchBody,
    BatchHeader,
    MalformedBatch,
    extensions,
    parse_header,
)

IDEMPOTENCY_KEY = "magnetar.idempotency-key"
"""The name of the property."""

KEY_BYTES_MAX = 255
FINGERPRINT_BYTES = 16
WINDOW_DEFAULT_US = 600 * 1_000_000

_NO_KEY = bytes(FINGERPRINT_BYTES)


def fingerprint(slot: int, key: bytes | None, idempotency_key: bytes) -> bytes:
    scope = b"-" if key is None else b"%d:%b" % (len(key), key)
    return slot.to_bytes(2) + blake2b(scope + idempotency_key, digest_size=FINGERPRINT_BYTES - 2).digest()


def extension_of(fingerprints: Mapping[bytes, int], count: int) -> tuple[int, bytes]:
    """Returns the extension for a batch of `count` messages, given the index of each fingerprint's message."""
    column = [_NO_KEY] * count
    for one, index in fingerprints.items():
        column[index] = one
    return IDEMPOTENCY, b"".join(column)


def fingerprints_in(data: bytes | memoryview, header: BatchHeader) -> dict[bytes, int] | None:
    """Returns the index of each fingerprint's message, or None if the batch has none. Raises MalformedBatch."""
    if header.body_offset < HEADER_SIZE + FINGERPRINT_BYTES * header.count:
        return None
    if (column := dict(extensions(data, header)).get(IDEMPOTENCY)) is None:
        return None
    if len(column) != FINGERPRINT_BYTES * header.count:
        raise MalformedBatch(f"the batch needs one fingerprint for each message (bytes=`{len(column)}`)")
    found: dict[bytes, int] = {}
    for index in range(header.count):
        one = column[index * FINGERPRINT_BYTES : (index + 1) * FINGERPRINT_BYTES]
        if one != _NO_KEY and found.setdefault(one, index) != index:
            raise MalformedBatch(f"two messages of the batch have the same idempotency key (index=`{index}`)")
    return found or None


def checksums_in(data: bytes | memoryview) -> Sequence[int]:
    """Returns the checksum of each payload of a batch with a valid header. It is 0 only if the body is malformed."""
    header = parse_header(data, check=False)
    try:
        return [crc32(payload, 1) or 1 for payload in BatchBody(data, header).payloads]
    except MalformedBatch:
        return [0] * header.count


def with_idempotency_key(properties: Mapping[str, str], idempotency_key: str | None) -> Mapping[str, str]:
    """Returns the properties for a copy of a message that has this idempotency key, if it has one."""
    return properties if idempotency_key is None else {**properties, IDEMPOTENCY_KEY: idempotency_key}


def key_at(idempotency_key: str, index: int) -> str:
    """Returns the idempotency key of one of several messages that were given one key together: KEY, KEY/2, KEY/3."""
    return f"{idempotency_key}/{index + 1}" if index else idempotency_key
