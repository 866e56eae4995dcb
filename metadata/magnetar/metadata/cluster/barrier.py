"""The barrier: a broker relies on a change of the metadata only once enough bookies have it in their copies.

Until then, the broker treats the change like one whose outcome is unknown. Every part of a broker already copes with
that state, and keeps writing to the ledgers that it has. Adds therefore carry nothing for the barrier, and the
bookies that confirm a change need not be those of the shard. If fewer bookies than an ack quorum are missing, the
newest copy thus finds everything that was confirmed.

`magnetar.ledger.barrier` implements the interface.
"""

from abc import ABC, abstractmethod
from enum import Enum

from magnetar.metadata.forwarding import ForwardingStore
from magnetar.metadata.store import MetadataStore


class Copied(Enum):
    YES = 1
    NOT_YET = 2
    """Enough bookies respond, and may be confirming messages, but their copies are behind."""
    TOO_FEW_BOOKIES = 3


class CopiedStore(ForwardingStore, ABC):
    """A metadata store that bookies copy."""

    @property
    def backend(self) -> MetadataStore:
        return self._store

    @abstractmethod
    async def wait_for_copies(self, revision: int, quorum: int = 0) -> Copied:
        """Waits a short time until `quorum` bookies have the revision. 0 stands for the broker's ack quorum."""

    @abstractmethod
    async def access_warning(self) -> str:
        """Returns a warning if a rebuild could undo the changes of access control made so far, and otherwise ""."""


def backend_of(store: MetadataStore) -> MetadataStore:
    """Returns the store without its barrier, for questions that only some kinds of stores can answer."""
    return store.backend if isinstance(store, CopiedStore) else store


async def access_warning(store: MetadataStore) -> str:
    return await store.access_warning() if isinstance(store, CopiedStore) else ""
