"""The rack limit of a ledger with strict placement.

The record of such a ledger holds the rack of each member. The limit can therefore be checked while members are not
registered, and the compare-and-set that changes the members also covers the racks against which they were checked.

Pure: this module does no I/O.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace

from magnetar.metadata.model.records import VACANT, LedgerRecord


def fits_rack(members: Sequence[str], replica: int, bookie: str, racks: Mapping[str, str], members_max: int) -> bool:
    """Returns whether the bookie can take a replica slot without exceeding the limit. A limit of 0 allows any bookie.

    A member whose rack is unknown counts as being in the bookie's rack.
    """
    if not members_max:
        return True
    rack = racks.get(bookie)
    others = (name for slot, name in enumerate(members) if slot != replica and name != VACANT)
    return bool(rack) and sum((racks.get(name) or rack) == rack for name in others) < members_max


def with_racks(record: LedgerRecord, racks: Mapping[str, str], joining: str = VACANT) -> LedgerRecord:
    """Returns the record with the racks of exactly its bookies and `joining`, if its placement is strict.

    Bookies that are not in `racks` keep their recorded rack.
    """
    if not record.rack_members_max:
        return record
    known = {**dict(record.racks), **racks}
    names = sorted(record.roles() | {joining})
    return replace(record, racks=tuple((name, known[name]) for name in names if known.get(name)))


def has_quorum_in_one_rack(record: LedgerRecord, racks: Mapping[str, str]) -> bool:
    """Returns whether one rack may hold an ack quorum of a fragment. A bookie without a rack could be in any rack.

    Members that neither `racks` nor the record lists are not counted.
    """
    known = {**dict(record.racks), **racks}
    for fragment in record.fragments:
        sizes = Counter(known[name] for name in fragment.bookies if name in known)
        if sizes.pop("", 0) + max(sizes.values(), default=0) >= record.ack_quorum:
            return True
    return False
