"""The errors for malformed input.

Pure: this module does no I/O.
"""


class MalformedInput(Exception):
    """The input cannot be read: the message names the line, the cause and the remedy."""


class NoSuchColumn(MalformedInput):
    """The header has no column with the key column's name."""
