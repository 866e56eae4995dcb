"""Reads and watches the cluster's access mode, for servers that need no other part of access control."""

from collections.abc import Callable, Sequence

import structlog

from magnetar.metadata.model.access_codec import decode_mode
from magnetar.metadata.model.access_records import AccessMode
from magnetar.metadata.model.codec import DamagedRecord
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import Change, KeyValue, MetadataStore
from magnetar.metadata.watch_prefix import Follower

log = structlog.get_logger("magnetar.access")


async def read_mode(store: MetadataStore, keyspace: Keyspace) -> AccessMode:
    """Reads the cluster's access mode. Raises DamagedRecord or MetadataUnavailable."""
    found = await store.get(keyspace.access_mode())
    return AccessMode.OFF if found is None else decode_mode(found.value)


class FollowedMode:
    """Tracks the cluster's access mode.

    Attributes:
        mode: The mode as of the store's last response. It stays the same if its record is lost.
        changed: Called after each change.
    """

    def __init__(self, store: MetadataStore, keyspace: Keyspace) -> None:
        self.mode = AccessMode.OFF
        self.changed: Callable[[], None] = lambda: None
        self._follower = Follower(store, keyspace.access_mode(), self._listed, self._changed)

    async def start(self) -> None:
        """Returns when the mode is known. Raises MetadataUnavailable."""
        await self._follower.start()

    async def close(self) -> None:
        await self._follower.close()

    @property
    def is_enforced(self) -> bool:
        return self.mode is AccessMode.ENFORCE

    def _listed(self, found: Sequence[KeyValue]) -> None:
        self._apply(found[0] if found else None)

    def _changed(self, changes: Sequence[Change]) -> None:
        self._apply(changes[-1].current)

    def _apply(self, item: KeyValue | None) -> None:
        try:
            self.mode = self.mode if item is None else decode_mode(item.value)
        except DamagedRecord as damage:
            log.error("the access mode cannot be read: enforcing access control", problem=str(damage))
            self.mode = AccessMode.ENFORCE
        self.changed()
