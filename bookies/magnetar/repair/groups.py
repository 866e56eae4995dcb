"""Runs many requests to the metadata store at once, so that they need few calls and few revisions."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from magnetar.metadata.store import COMPARES_MAX, OPERATIONS_MAX, MetadataStore, MetadataUnavailable, TxnResult
from magnetar.metadata.txns.copies import CopyTxn

GROUP_MAX = 128
SHARING_BOOKIES_MIN = 10
"""Smaller clusters gain too little from `SharedTxns`."""
WAIT_SHARE = 0.5
WAIT_S_MAX = 0.5
NEWEST_WEIGHT = 0.2


async def in_groups[ItemT, ResultT](
    work: Callable[[ItemT], Awaitable[ResultT]], items: Sequence[ItemT]
) -> list[ResultT]:
    """Returns the result of `work` for each item. The first error is raised once its group has ended."""
    results: list[ResultT] = []
    for start in range(0, len(items), GROUP_MAX):
        for result in await asyncio.gather(*map(work, items[start : start + GROUP_MAX]), return_exceptions=True):
            if isinstance(result, BaseException):
                raise result
            results.append(result)
    return results


class SharedTxns:
    """Joins the claims and finishes of small copies, which must have no key in common.

    Every bookie follows every revision of the metadata, so a transaction costs more as the cluster grows. The copies
    are also spread over more targets and sources then, and end too far apart for the store's own batches, which wait
    only milliseconds. Here a transaction waits for a part of the time that copying takes, so that the wait never
    dominates. If a joint transaction fails, each part is sent on its own.
    """

    def __init__(self, store: MetadataStore) -> None:
        self._store = store
        self._copy_s = 0.0
        self._open: tuple[CopyTxn, asyncio.Future[TxnResult | None]] | None = None
        """The transaction that others may still join, and its result, which is None if the outcome is unknown."""

    def copied(self, duration_s: float) -> None:
        """Records how long a copy took between its claim and its finish."""
        self._copy_s += NEWEST_WEIGHT * (duration_s - self._copy_s)

    async def send(self, txn: CopyTxn) -> TxnResult:
        """Has the effect and the errors of `MetadataStore.txn`."""
        if self._open is None or not _fits(self._open[0], txn):
            result = await self._begin(txn)
        else:
            joint, outcome = self._open
            joint.compares += txn.compares
            joint.operations += txn.operations
            if (found := await asyncio.shield(outcome)) is None:
                raise MetadataUnavailable("the outcome of a shared transaction is unknown")
            result = found
        return result if result.succeeded else await self._store.txn(txn.compares, txn.operations)

    async def _begin(self, txn: CopyTxn) -> TxnResult:
        joint, result = CopyTxn([*txn.compares], [*txn.operations]), None
        self._open = own = joint, asyncio.get_running_loop().create_future()
        try:
            try:
                await asyncio.sleep(min(WAIT_SHARE * self._copy_s, WAIT_S_MAX))
            finally:
                if self._open is own:
                    self._open = None
            result = await self._store.txn(joint.compares, joint.operations)
            return result
        finally:
            own[1].set_result(result)


def _fits(joint: CopyTxn, txn: CopyTxn) -> bool:
    compares, operations = len(joint.compares) + len(txn.compares), len(joint.operations) + len(txn.operations)
    return compares < COMPARES_MAX and operations < OPERATIONS_MAX
