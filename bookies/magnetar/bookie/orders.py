"""Follows an operator's order for one bookie, such as a drain or a cordon."""

from collections.abc import Callable, Sequence

from magnetar.metadata.store import Change, KeyValue, MetadataStore
from magnetar.metadata.watch_prefix import Follower


class StoredOrder:
    """An order that applies while its key exists. `applies` is valid once `follower` has started."""

    def __init__(self, store: MetadataStore, key: str, on_change: Callable[[], None]) -> None:
        self.applies = False
        self.follower = Follower(store, key, self._listed, self._changed)
        self._key = key
        self._on_change = on_change

    def _listed(self, items: Sequence[KeyValue]) -> None:
        # The prefix also matches the keys of other bookies whose ids start with this bookie's id.
        self.applies = any(item.key == self._key for item in items)
        self._on_change()

    def _changed(self, changes: Sequence[Change]) -> None:
        for change in changes:
            if change.key == self._key:
                self.applies = change.current is not None
                self._on_change()
