"""The rack limit of a ledger with strict placement.

The *members* of a ledger are the bookies that store it. With strict placement, only a limited number of members may be
in the same rack.

The ledger's record holds the rack of each member, for two reasons. The limit can be checked even while a member is down
and has no registration that states its rack. And the compare-and-set that changes the members fails if the racks that
were checked have changed in the meantime.

Pure: this module does no I/O.
"""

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
    """Returns the record with an updated list of racks, or unchanged if its placement is not strict.

    The new list covers the ledger's bookies and the bookie `joining`, and no others. Bookies that are not in `racks`
    keep their recorded rack.
    """
    if not record.rack_members_max:
        return record
    known = {**dict(record.racks), **racks}
    names = sorted(record.roles() | {joining})
    return replace(record, racks=tuple((name, known[name]) for name in names if known.get(name)))


def has_quorum_in_one_rack(record: LedgerRecord, racks: Mapping[str, str]) -> bool:
    """Returns whether the members in a single rack could form an ack quorum in any of the ledger's write sets.

    A member whose rack is "" could be in any rack, and is counted toward the fullest one. Members that neither `racks`
    nor the record lists are not counted.
    """
    known = {**dict(record.racks), **racks}
    for members in record.write_sets():
        sizes = Counter(known[name] for name in members if name in known)
        if sizes.pop("", 0) + max(sizes.values(), default=0) >= record.ack_quorum:
            return True
    return False
