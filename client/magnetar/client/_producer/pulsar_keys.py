"""Sends each key to the partition that Pulsar's clients choose for it.

Those clients take a 31-bit hash of the key's text modulo the number of partitions. The key's slot is folded into the
slots of that partition, as brokers do for Pulsar's producers, so that key-ordered queues see one slot for each key.

Pure: this module does no I/O.
"""

import base64
import struct
from collections.abc import Callable, Mapping

from murmurhash2 import murmurhash3

from magnetar.client._transport.lookup import Layout
from magnetar.client.errors import InvalidArgument
from magnetar.wire.slots import slot_of

_BITS_31, _BITS_32, _BITS_64 = (1 << 31) - 1, (1 << 32) - 1, (1 << 64) - 1
_GOLDEN = 0x9E3779B97F4A7C15
_GOLDEN_SQUARED = _GOLDEN * _GOLDEN & _BITS_64


def _java(text: str) -> int:
    """Java's `String.hashCode`."""
    hashed = 0
    for (unit,) in struct.iter_unpack(">H", text.encode("utf-16-be")):
        hashed = (31 * hashed + unit) & _BITS_32
    return hashed


def _murmur3(text: str) -> int:
    """The 32-bit MurmurHash3 with the seed 0."""
    hashed: int = murmurhash3(text.encode(), 0)
    return hashed


def _boost(text: str) -> int:
    """The hash that current releases of Boost give a string on 64-bit machines."""
    data, state = text.encode(), _mixed(_GOLDEN)
    hashed = state ^ len(data)
    for at in range(0, len(data) + 1, 8):  # The last word is partial or empty.
        state += _GOLDEN
        hashed ^= _mixed(int.from_bytes(data[at : at + 8], "little") + state)
    return _mixed(hashed + state)


def _mixed(word: int) -> int:
    product = (word & _BITS_64) * _GOLDEN_SQUARED
    return (product ^ product >> 64) & _BITS_64


HASHES: Mapping[str, Callable[[str], int]] = {"pulsar-java": _java, "pulsar-murmur3": _murmur3, "pulsar-boost": _boost}


def slots_by(key_hash: str, layout: Layout) -> Callable[[bytes], int]:
    """Returns the function that gives a key its slot in this layout. Raises InvalidArgument."""
    by_id = {shard.shard_id: shard for shard in layout.shards if shard.open}
    order = layout.partition_shards or (tuple(by_id) if len(by_id) == 1 else ())
    if sorted(order) != sorted(by_id) or any(shard.first_slot > shard.last_slot for shard in by_id.values()):
        raise InvalidArgument(
            "key_hash needs a topic that was created with all its partitions, because native producers do not reach "
            f"added ones: publish with a Pulsar client, or create another topic (topic=`{layout.topic}`)"
        )
    hash_of, partitions = HASHES[key_hash], [by_id[shard_id] for shard_id in order]

    def slot(key: bytes) -> int:
        shard = partitions[(hash_of(_text(key)) & _BITS_31) % len(partitions)]
        return shard.first_slot + (slot_of(key) - shard.first_slot) % (shard.last_slot - shard.first_slot + 1)

    return slot


def _text(key: bytes) -> str:
    """Pulsar's clients send a binary key in Base64, and hash that text."""
    try:
        return key.decode()
    except UnicodeDecodeError:
        return base64.b64encode(key).decode()
