"""The interface of an object store.

Every implementation follows these rules:

1. An object appears completely or not at all, and never changes. Of several concurrent `create` calls, one succeeds.
2. Reads and listings show every change that completed before they began.
3. A call that raises StoreUnavailable or is cancelled has an unknown outcome, and may take effect later.

A listing has no particular order. It may repeat a name, and may include folders and the objects of other programs.
Some stores keep listing a folder after its last object was deleted.

Callers set the deadlines and do the retries.
"""

from collections.abc import AsyncIterator, Sequence
from typing import NamedTuple, Protocol


class StoreError(Exception):
    """The base class of the errors of an object store."""


class StoreUnavailable(StoreError):
    """The store did not respond or rejected the request. This says nothing about whether an object exists."""


class ObjectMissing(StoreError):
    """The store responded that the object does not exist."""

    def __init__(self, name: str) -> None:
        super().__init__(f"the object does not exist (object=`{name}`)")


class ObjectInfo(NamedTuple):
    """An object in a listing. `created_us` is by the store's clock."""

    name: str
    size_bytes: int
    created_us: int


class ObjectStore(Protocol):
    """Immutable objects whose names are relative paths. Every call can raise StoreUnavailable."""

    async def create(self, name: str, data: bytes) -> bool:
        """Stores the object, or returns False if the name exists. In both cases the object is durable on return."""

    async def read(self, name: str, start: int = 0, length: int | None = None) -> bytes:
        """Returns a range of the object, without any part that is beyond its end. Raises ObjectMissing."""

    def list(self, prefix: str) -> AsyncIterator[ObjectInfo]:
        """Yields all objects below the prefix, which is empty or ends with a slash."""

    async def delete(self, name: str) -> None:
        """Deletes the object if it exists."""


class BrowsableStore(ObjectStore, Protocol):
    """A store in which a reader without the cluster's metadata can find a topic without listing all objects."""

    async def folders(self, prefix: str) -> Sequence[str]:
        """Returns the sorted names of the folders directly below the prefix, without the prefix or slashes."""
