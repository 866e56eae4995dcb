"""The broker's confirmation that a producer's messages are stored. Pure."""

from __future__ import annotations

from typing import NamedTuple


class StoredSequences(NamedTuple):
    """Sequences first..last are stored from `offset` on; -1: the offset is not known."""

    first: int
    last: int
    offset: int
