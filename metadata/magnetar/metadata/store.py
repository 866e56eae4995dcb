"""The interface of the metadata store: a small, ordered, transactional key-value store with leases and watches.

The interface covers what etcd v3 and an MVCC table in SQLite have in common. Every implementation follows these rules:

1. The revision increases by one with each transaction that changes something. Every key records the revision that
   created it (`create_revision`) and the last revision that changed it (`mod_revision`). Concurrent transactions of one
   process may share a revision, unless they depend on each other or use a lease (`backends/batching.py`).
2. A transaction has *compares*, which are conditions on the revisions of keys. It applies all of its operations if
   every compare holds, and otherwise none. It is durable when the call returns.
3. A watch delivers every change after its start revision, in order and grouped by revision, or an explicit `Reset`.
4. A call that raises `MetadataUnavailable` has an *unknown* outcome and may still take effect. The caller must read
   again.
5. A read may be stale: etcd can return old data after a pause or a leader change. A transaction with operations is
   never stale, even if it only deletes a key that does not exist. A transaction without operations is served like a
   read.

Leases and watches are only hints and do not prove ownership. Only a compare inside a transaction is authoritative.
"""

from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, field
from enum import Enum
from types import TracebackType
from typing import Protocol, Self

OPERATIONS_MAX = 100
COMPARES_MAX = 100
VALUE_BYTES_MAX = 1 << 20
TXN_BYTES_MAX = 1_400_000
"""The maximum total size of the keys and values in a transaction. etcd accepts requests of up to 1.5 MiB."""


class MetadataError(Exception):
    """The store rejected a request or cannot serve it."""


class MetadataUnavailable(MetadataError):
    """The store did not respond, so the outcome of the call is unknown. Read again before drawing conclusions."""


class LeaseExpired(MetadataError):
    """The lease that an operation refers to does not exist."""


@dataclass(frozen=True, slots=True)
class KeyValue:
    key: str
    value: bytes
    create_revision: int
    mod_revision: int
    lease_id: int = 0


@dataclass(frozen=True, slots=True)
class RangeResult:
    """The result of a range read.

    Attributes:
        items: The keys in ascending order.
        revision: The revision at which the keys were read.
        more: Whether the limit was reached. If so, continue reading after the last key.
    """

    items: tuple[KeyValue, ...]
    revision: int
    more: bool = False


class CompareTarget(Enum):
    MOD = "mod"
    CREATE = "create"


@dataclass(frozen=True, slots=True)
class Compare:
    """A condition that holds if the key's revision equals `revision` (or differs from it, with `equal=False`).

    An absent key has revision 0.
    """

    key: str
    target: CompareTarget
    revision: int
    equal: bool = True


def unchanged(key: str, mod_revision: int) -> Compare:
    """Returns a compare that holds if the key was last changed at `mod_revision`.

    If `mod_revision` is 0, the compare holds if the key does not exist.
    """
    return Compare(key, CompareTarget.MOD, mod_revision)


def absent(key: str) -> Compare:
    return Compare(key, CompareTarget.MOD, 0)


def exists(key: str) -> Compare:
    return Compare(key, CompareTarget.MOD, 0, equal=False)


def created_at(key: str, create_revision: int) -> Compare:
    """Returns a compare that holds if the key exists and was created at `create_revision`.

    A server's session is identified by the create revision of its registration key, so this compare can check that the
    session is still alive.
    """
    return Compare(key, CompareTarget.CREATE, create_revision)


def not_created_at(key: str, create_revision: int) -> Compare:
    """Returns a compare that holds if the session that created the key at `create_revision` has ended."""
    return Compare(key, CompareTarget.CREATE, create_revision, equal=False)


@dataclass(frozen=True, slots=True)
class Put:
    key: str
    value: bytes
    lease_id: int = 0


@dataclass(frozen=True, slots=True)
class Delete:
    key: str


@dataclass(frozen=True, slots=True)
class DeletePrefix:
    prefix: str


Operation = Put | Delete | DeletePrefix


@dataclass(frozen=True, slots=True)
class TxnResult:
    """The result of a transaction.

    Attributes:
        succeeded: Whether all compares held.
        revision: The revision of the change on success, otherwise the store's revision at the time of the comparison.
    """

    succeeded: bool
    revision: int


@dataclass(frozen=True, slots=True)
class Change:
    """A change to one key. `current` is None if the key was deleted."""

    key: str
    current: KeyValue | None
    revision: int


@dataclass(frozen=True, slots=True)
class Changes:
    """All watched changes from one or more complete revisions. `revision` is the last of these revisions.

    `after_reconnect` marks the first event after the watch has reconnected, possibly to a store that was replaced.
    """

    changes: tuple[Change, ...]
    revision: int
    after_reconnect: bool = field(default=False, compare=False)


@dataclass(frozen=True, slots=True)
class Reset:
    """The store no longer has the history after the watch's position. List the keys again and start a new watch."""


WatchEvent = Changes | Reset


def check_txn(compares: Sequence[Compare], operations: Sequence[Operation]) -> None:
    """Validates a transaction against the rules that apply to every engine.

    Raises:
        ValueError: The transaction exceeds a limit, or two of its operations change the same key.
    """
    if len(compares) > COMPARES_MAX or len(operations) > OPERATIONS_MAX:
        raise ValueError(f"a transaction is too large: compares=`{len(compares)}` operations=`{len(operations)}`")
    size_bytes = sum(len(_check_key(compare.key).encode()) for compare in compares)
    keys: set[str] = set()
    prefixes: list[str] = []
    for operation in operations:
        size_bytes += _size_bytes(operation)
        if isinstance(operation, DeletePrefix):
            prefixes.append(_check_key(operation.prefix))
            continue
        if isinstance(operation, Put) and len(operation.value) > VALUE_BYTES_MAX:
            raise ValueError(f"a value is too large: key=`{operation.key}` bytes=`{len(operation.value)}`")
        if _check_key(operation.key) in keys:
            raise ValueError(f"two operations of a transaction change the same key: key=`{operation.key}`")
        keys.add(operation.key)
    if size_bytes > TXN_BYTES_MAX:
        raise ValueError(f"a transaction is too large: bytes=`{size_bytes}` max=`{TXN_BYTES_MAX}`")
    for i, prefix in enumerate(prefixes):
        others = prefixes[:i] + prefixes[i + 1 :]
        if any(k.startswith(prefix) for k in keys) or any(p.startswith(prefix) for p in others):
            raise ValueError(f"two operations of a transaction change the same key: prefix=`{prefix}`")


def _size_bytes(operation: Operation) -> int:
    if isinstance(operation, DeletePrefix):
        return len(operation.prefix.encode())
    return len(operation.key.encode()) + (len(operation.value) if isinstance(operation, Put) else 0)


def _check_key(key: str) -> str:
    if not key:
        raise ValueError("a key must not be empty")
    key.encode()  # A lone surrogate cannot be stored. The resulting UnicodeEncodeError is a ValueError.
    return key


class Watch(Protocol):
    """An iterator of watch events that continues until it is closed or has yielded a Reset."""

    def __aiter__(self) -> AsyncIterator[WatchEvent]: ...

    async def close(self) -> None: ...


class Lease(Protocol):
    """A lease that renews itself in the background until it is revoked or lost."""

    @property
    def lease_id(self) -> int: ...

    @property
    def ttl_s(self) -> float: ...

    @property
    def lost(self) -> bool:
        """Whether the store may have deleted the lease's keys.

        This is determined locally, and becomes true before the store deletes the keys.
        """
        ...

    async def wait_lost(self) -> None: ...

    async def revoke(self) -> None:
        """Revokes the lease and deletes its keys. Revoking a lost or unknown lease is not an error."""
        ...


class MetadataStore(Protocol):
    """An ordered, transactional key-value store that follows the rules in the module docstring.

    Every call raises MetadataUnavailable when its outcome is unknown.
    """

    async def get(self, key: str) -> KeyValue | None: ...

    async def range(self, prefix: str, *, after: str = "", limit: int = 0) -> RangeResult:
        """Returns the keys that start with `prefix` and are greater than `after`, in order.

        A `limit` of 0 means no limit.
        """
        ...

    async def txn(self, compares: Sequence[Compare], operations: Sequence[Operation]) -> TxnResult:
        """Applies the operations if every compare holds. The changes are durable when the call returns.

        Raises:
            ValueError: `check_txn` rejects the transaction.
            LeaseExpired: The lease of a put does not exist.
        """
        ...

    def watch(self, prefix: str, *, from_revision: int) -> Watch:
        """Watches the keys under `prefix` for changes at revisions >= `from_revision`.

        To continue from a range read, pass the range's revision + 1.
        """
        ...

    async def grant_lease(self, ttl_s: float) -> Lease: ...

    async def close(self) -> None: ...

    async def __aenter__(self) -> Self: ...

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None: ...
