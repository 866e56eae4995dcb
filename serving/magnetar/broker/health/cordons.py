"""Describes the cordoned bookies, and what they mean for new segments.

Pure: this module does no I/O.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from operator import attrgetter

from magnetar.catalog.placement import CLUSTER
from magnetar.ledger.placement.domains import rack_level
from magnetar.ledger.placement.ensemble import members_possible
from magnetar.ledger.placement.replication import Replication
from magnetar.metadata.model.records import BookieRegistration, BookieState
from magnetar.node.wording import number_of


def cordon_notices(
    bookies: Iterable[BookieRegistration], cordoned: Collection[str], scopes: Mapping[Replication, str]
) -> list[str]:
    reminders = [
        f"bookie {name} is cordoned, so it receives no new data while other bookies can: end that with "
        f"`magnetar bookies uncordon {name}`"
        for name in sorted(cordoned)
    ]
    return [*cordon_drawbacks(bookies, cordoned, scopes), *reminders]


def cordon_drawbacks(
    bookies: Iterable[BookieRegistration], cordoned: Collection[str], scopes: Mapping[Replication, str]
) -> list[str]:
    """Returns one warning of each kind if the cordons leave too few bookies, racks or hosts to take effect."""
    writable = [one for one in bookies if one.state is BookieState.WRITABLE]
    others = [one for one in writable if one.bookie_id not in cordoned]
    found: dict[str, str] = {}
    for wanted, scope in scopes.items() if len(others) < len(writable) else ():
        segments = "new segments" if scope == CLUSTER else f"new segments of {scope}"
        size, limit = wanted.replicas.ensemble_size, wanted.rack_members_max
        if (left := members_possible(others, limit)) < size:
            if left < members_possible(writable, limit):
                found.setdefault(
                    "bookies",
                    f"cordoned bookies still receive data, because {segments} need {number_of(size, 'bookie')} and "
                    f"can use only {left} without them: start another bookie{' in another rack' if limit else ''}",
                )
            continue
        for kind in ("rack", "host"):
            if _crowding(others, wanted, kind) > _crowding(writable, wanted, kind):
                found.setdefault(
                    kind,
                    f"cordoned bookies still receive data, because {segments} would span fewer {kind}s without them: "
                    f"start a bookie {'in' if kind == 'rack' else 'on'} another {kind}, or drain them",
                )
                break
    return list(found.values())


def _crowding(bookies: Iterable[BookieRegistration], wanted: Replication, kind: str) -> list[int]:
    """Returns how much the members of a well-spread ensemble of these bookies share racks, or hosts."""
    sizes, replicas = Counter(map(attrgetter(kind), bookies)).values(), wanted.replicas
    counts = sorted(others for size in sizes for others in range(size))[: replicas.ensemble_size]
    return [rack_level(others, replicas.ack_quorum) for others in counts] if kind == "rack" else counts
