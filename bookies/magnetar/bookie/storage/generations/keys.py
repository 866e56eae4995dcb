"""The keys and values of the layout with generations. All numbers are big-endian.

The column families `generations-0`, `generations-1` and `copies` hold the entries. The two highest bits of a generation
select the family. The other bits count the generations: those of the first two families together, and those of `copies`
separately. Generations in `copies` have no marker.

| key | value |
|---|---|
| generation u32, ledger_id u64, entry_id u64 | the envelope |
| generation u32, 16 bytes 0xFF | the generation's `Marker`, as three u64 |

The column family `runs` holds the index:

| key | value |
|---|---|
| `c` | the count of the first generation that is not indexed, u32 |
| `d`, ledger_id u64 | empty: the ledger was deleted, and its runs are not yet recorded as garbage |
| `e`, first generation u32 | an extent: last generation u32, size u64, garbage u64, garbage_since_us i64 |
| `g`, generation u32, ledger_id u64, last entry u64 | a run of garbage, encoded as a run |
| `n` | the number of the last commit group, u64 |
| `r`, ledger_id u64, last entry u64 | a run: first entry u64, generation u32, size u64 |

Pure: this module does no I/O.
"""

import struct
from collections.abc import Sequence
from typing import NamedTuple

from magnetar.bookie.storage.generations.extents import Extent
from magnetar.bookie.storage.generations.runs import FAMILY_BIT, Run

ENTRY_FAMILIES = "generations-0", "generations-1", "copies"
INDEX_FAMILY = "runs"

ID_MAX = (1 << 64) - 1
ENTRY_KEY = struct.Struct(">IQQ")
COUNT = struct.Struct(">I")
COUNT_KEY = b"c"
DELETED_PREFIX = b"d"
EXTENT_PREFIX = b"e"
NUMBER_KEY = b"n"

_ID = struct.Struct(">Q")
_MARKER = struct.Struct(">QQQ")
_EXTENT = struct.Struct(">IQQq")
_GARBAGE_KEY = struct.Struct(">cIQQ")
_RUN_KEY = struct.Struct(">cQQ")
_RUN = struct.Struct(">QIQ")


class Marker(NamedTuple):
    """The last key of a generation, which shows whether commit groups are missing.

    Attributes:
        number: The last group that was written to the generation.
        previous_first: The first of the groups that went to the other family just before this family took over.
        previous_last: The last of those groups, or 0 if the other family was known to be flushed.
    """

    number: int = 0
    previous_first: int = 0
    previous_last: int = 0


def last_complete_group(markers: Sequence[Marker]) -> int:
    """Returns the group up to which no entry is missing, given the last marker of each family."""
    older, newer = sorted(markers)
    return newer.number if older.number >= newer.previous_last else max(older.number, newer.previous_first - 1)


def first_key(generation: int) -> bytes:
    return ENTRY_KEY.pack(generation, 0, 0)


def marker_key(generation: int) -> bytes:
    return ENTRY_KEY.pack(generation, ID_MAX, ID_MAX)


def generation_of(key: bytes) -> int:
    return int(COUNT.unpack_from(key)[0])


def count_of(generation: int) -> int:
    return generation % FAMILY_BIT


def encode_marker(marker: Marker) -> bytes:
    return _MARKER.pack(*marker)


def decode_marker(value: bytes) -> Marker:
    return Marker(*_MARKER.unpack(value))


def deleted_key(ledger_id: int) -> bytes:
    return DELETED_PREFIX + _ID.pack(ledger_id)


def decode_deleted(key: bytes) -> int:
    return int(_ID.unpack(key[1:])[0])


def extent_key(first: int) -> bytes:
    return EXTENT_PREFIX + COUNT.pack(first)


def encode_extent(extent: Extent) -> bytes:
    return _EXTENT.pack(*extent[1:])


def decode_extent(key: bytes, value: bytes) -> Extent:
    return Extent(*COUNT.unpack(key[1:]), *_EXTENT.unpack(value))


def run_key(ledger_id: int, last: int) -> bytes:
    return _RUN_KEY.pack(b"r", ledger_id, last)


def garbage_key(generation: int, ledger_id: int = 0, last: int = 0) -> bytes:
    return _GARBAGE_KEY.pack(b"g", generation, ledger_id, last)


def encode_run(run: Run) -> bytes:
    return _RUN.pack(run.first, run.generation, run.size_bytes)


def decode_run(key: bytes, value: bytes) -> Run:
    """Decodes a run or a run of garbage."""
    first, generation, size_bytes = _RUN.unpack(value)
    return Run(first, int.from_bytes(key[-8:]), generation, size_bytes)


def ledger_of(key: bytes) -> int:
    """Returns the ledger in the key of a run or of a run of garbage."""
    return int.from_bytes(key[-16:-8])
