"""The rules by which requests to the metadata store share a batch (see `runtime/batcher.py`).

Callers notice only the delay:

- A batch of reads begins after all of its reads were requested.
- Each transaction of a batch keeps its own compares, and succeeds or fails on its own. No transaction of a batch
  changes a key that another one compares or writes, so the batch has the same effect as its parts in any order.
- If the store rejects a batch, nothing was applied, and each request is sent again on its own.
- If the outcome of a batch is unknown, so is the outcome of each request. Nothing is sent again.

Nothing is cached.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from magnetar.metadata.store import OPERATIONS_MAX, Compare, Delete, DeletePrefix, Operation, Put

BATCH_BYTES_MAX = 256 << 10


class Txn(NamedTuple):
    compares: Sequence[Compare]
    operations: Sequence[Operation]


class IndependentTxns:
    """Admits transactions whose order does not matter, up to the limits of one request.

    Two transactions may delete the same key, which all checks of `cluster/linearizable.py` do.
    """

    def __init__(self) -> None:
        self._compared: set[str] = set()
        self._put: set[str] = set()
        self._deleted: set[str] = set()
        self._prefixes: tuple[str, ...] = ()
        self._count = self._largest = self._size_bytes = 0

    def admit(self, request: Txn) -> bool:
        compares, operations = request
        compared = {one.key for one in compares}
        put = {one.key: len(one.value) for one in operations if isinstance(one, Put)}
        deleted = {one.key for one in operations if isinstance(one, Delete)}
        prefixes = tuple(one.prefix for one in operations if isinstance(one, DeletePrefix))
        largest = max(self._largest, len(compares), len(operations))
        size_bytes = self._size_bytes + sum(put.values()) + sum(map(len, (*compared, *put, *deleted, *prefixes)))
        # etcd applies its limit on operations to the number of nested transactions plus the size of each of them.
        if self._count + 1 + largest > OPERATIONS_MAX or size_bytes > BATCH_BYTES_MAX:
            return False
        needed = compared.union(put)
        if _overlap(needed, self._deleted, self._prefixes) or not needed.isdisjoint(self._put):
            return False
        if _overlap(self._compared, deleted.union(put), prefixes) or _overlap(self._put, deleted, prefixes):
            return False
        self._compared |= compared
        self._put.update(put)
        self._deleted |= deleted
        self._prefixes += prefixes
        self._count, self._largest, self._size_bytes = self._count + 1, largest, size_bytes
        return True


def _overlap(keys: set[str], others: Iterable[str], prefixes: tuple[str, ...]) -> bool:
    return not keys.isdisjoint(others) or (bool(prefixes) and any(key.startswith(prefixes) for key in keys))
