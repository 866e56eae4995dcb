"""The broker's confirmation that a producer's messages are stored. Pure."""

from typing import NamedTuple


class StoredSequences(NamedTuple):
    """Sequences `first` to `last` are stored starting at `offset`. An offset of -1 means that it is unknown."""

    first: int
    last: int
    offset: int
