"""Planted bugs with which a rebuild of the metadata loses what was confirmed. See `planted.py`."""

from collections.abc import Callable

from magnetar.bookie.metadata_copy.follower import CopyFollower
from magnetar.ledger.barrier import BarrierStore
from magnetar.metadata.cluster.barrier import Copied


def has_no_barrier() -> None:
    async def planted(self: BarrierStore, revision: int, quorum: int = 0) -> Copied:
        return Copied.YES

    BarrierStore.wait_for_copies = planted  # type: ignore[method-assign]


def confirms_what_it_lacks() -> None:
    async def planted(self: CopyFollower, revision: int, timeout_s: float) -> int:
        return revision

    CopyFollower.respond_to_probe = planted  # type: ignore[method-assign]


PLANTS: dict[str, Callable[[], None]] = {
    "no barrier": has_no_barrier,
    "bookie confirms a revision that its copy lacks": confirms_what_it_lacks,
}
