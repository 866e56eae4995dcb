"""The limits on messages, and on the batches, entries and frames that carry them.

Each layer has room for the largest item of the layer above it, with its own headers. Only publishing checks a topic's
policy. Everything that reads or copies a stored message accepts the largest size, because the policy may have changed.

Pure: this module does no I/O.
"""

DEFAULT_MESSAGE_BYTES = 5 << 20
LARGEST_MESSAGE_BYTES = 64 << 20
"""The highest value of the policy `max_message_bytes`."""
LARGEST_COPY_BYTES = LARGEST_MESSAGE_BYTES + (128 << 10)
"""The limit on a dead letter or a due message, which has more properties than its original."""
LARGEST_BATCH_BYTES = 66 << 20
"""Compression makes random data slightly larger."""
LARGEST_ENTRY_BYTES = 67 << 20
LARGEST_FRAME_BYTES = 76 << 20
"""A response that lists messages can have 8 MiB of other batches before its last one."""

LARGE_BATCH_BYTES = DEFAULT_MESSAGE_BYTES + (128 << 10)
"""A batch above this size is *large*, and waits for its turn at the broker."""
ORDINARY_FRAME_BYTES = 8 << 20
"""The limit on requests that carry no batches. Versions before 0.5.0 have this limit on all frames."""
ORDINARY_BATCH_BYTES = ORDINARY_FRAME_BYTES - (64 << 10)
ORDINARY_BODY_BYTES = 64 << 20
"""The largest batch that versions before 0.5.0 can store, and the largest body that they can decompress."""
LARGE_BYTES_PER_S = 4 << 20
"""The timeouts of bookies are extended by the time that a large entry takes at this rate."""

_BODY_SIZE = slice(64, 68)
"""The field in the header of a batch. `wire/batch.py` is too slow to import for the command line's help."""


def is_oversized(batch: bytes | memoryview) -> bool:
    """Returns whether a stored batch is too large for versions before 0.5.0."""
    return len(batch) > ORDINARY_BATCH_BYTES or int.from_bytes(batch[_BODY_SIZE], "big") > ORDINARY_BODY_BYTES
