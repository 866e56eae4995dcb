"""The size limit that lookups and the admission of batches share."""

COLUMN_BYTES_MAX = 64 << 10
"""The bytes that a message's encoding may take in addition to its payload, key and properties."""
