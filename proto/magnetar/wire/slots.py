"""Slots. A slot is the 16-bit hash of a key, and determines the shard for that key's messages.

`slot(key) = reverse_bits16(murmur2(key) & 0xffff)`, with the same murmur2 as in Kafka. If a Kafka topic has 2^k
partitions, the lowest k bits of the hash select the partition. Reversing the bits makes them the highest k bits of the
slot, so each partition corresponds to one contiguous range of slots. A message without a key has no slot of its own,
and the producer chooses a slot for its batch.
"""

from array import array
from collections.abc import Sequence
from itertools import repeat

from murmurhash2 import murmurhash2

SLOTS = 65536

SEED = 0x9747B28C

CACHED_KEYS_MAX = 65536
"""Maximum number of recent keys whose slots are cached. The cache is cleared when it is full."""

CACHED_KEY_BYTES_MAX = 64
"""The maximum length of a cached key. Longer keys are hashed each time, so that the cache is bounded in bytes too."""

_REVERSED = bytes(int(f"{value:08b}"[::-1], 2) for value in range(256))

_recent: dict[bytes, int] = {}


def murmur2(key: bytes) -> int:
    """Returns Kafka's hash of a key, as an unsigned 32-bit number."""
    hashed: int = murmurhash2(key, SEED)
    return hashed


def murmur2_of_all(keys: Sequence[bytes]) -> list[int]:
    return list(map(murmurhash2, keys, repeat(SEED)))


def slots_of_hashes(hashes: Sequence[int]) -> list[int]:
    """Returns the slots of keys that are seen only once, and would displace others from the cache of `slots_of`."""
    return [_REVERSED[hashed & 0xFF] << 8 | _REVERSED[hashed >> 8 & 0xFF] for hashed in hashes]


def slot_of(key: bytes) -> int:
    """Returns the slot of a key, from 0 to 65535."""
    slot = _recent.get(key)
    return _remembered(key) if slot is None else slot


def slots_of(keys: Sequence[bytes]) -> array[int]:
    """Returns the slots of many keys, in an array of typecode "H"."""
    found = list(map(_recent.get, keys))
    if None in found:
        return array("H", [_remembered(key) if slot is None else slot for key, slot in zip(keys, found, strict=True)])
    return array("H", found)  # type: ignore[arg-type]  # the check above is one call where a loop would be many


def slot_of_rare(key: bytes) -> int:
    """Like `slot_of`, for a key that would only displace others from the cache."""
    hashed: int = murmurhash2(key, SEED)
    return _REVERSED[hashed & 0xFF] << 8 | _REVERSED[hashed >> 8 & 0xFF]


def _remembered(key: bytes) -> int:
    slot = slot_of_rare(key)
    if len(key) <= CACHED_KEY_BYTES_MAX:
        if len(_recent) >= CACHED_KEYS_MAX:
            _recent.clear()
        _recent[key] = slot
    return slot
