"""Transaction ids, and the tags that mark a transaction's batches and acknowledgements.

An *id* runs one transaction at a time, and numbers its transactions from 1. A *tag* names one transaction. The format
is big-endian:

    id:  slot u16, which selects the coordinator | 14 random bytes
    tag: id | number u64
"""

ID_BYTES = 16
ID_RANDOM_BYTES = 14
TAG_BYTES = 24
NO_TAG = bytes(TAG_BYTES)
"""The stored tag of a batch that belongs to no transaction."""


def new_id(slot: int, random: bytes) -> bytes:
    """Returns the id with this slot and these ID_RANDOM_BYTES random bytes."""
    return slot.to_bytes(2, "big") + random


def slot_of_id(transaction_id: bytes) -> int:
    """Returns the slot of an id or a tag."""
    return int.from_bytes(transaction_id[:2], "big")


def tag_of(transaction_id: bytes, number: int) -> bytes:
    return transaction_id + number.to_bytes(8, "big")


def split_tag(tag: bytes) -> tuple[bytes, int]:
    """Returns the id and the number."""
    return tag[:ID_BYTES], int.from_bytes(tag[ID_BYTES:], "big")


def is_tag(data: bytes) -> bool:
    """Returns whether the bytes are a well-formed tag."""
    return len(data) == TAG_BYTES and any(data[ID_BYTES:])
