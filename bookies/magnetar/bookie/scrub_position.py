"""Keeps the position of a bookie's scrub in its store, so that a restart does not begin the pass again."""

from collections.abc import Awaitable, Callable

from magnetar.bookie.storage.entry_store import EntryStore
from magnetar.metadata.model.codec import decode_counter, encode_counter

SCRUB_FROM = "scrub-from"
"""The lowest ledger id that the current pass has not checked."""


class ScrubPosition:
    """Implements `repair.scrub.StoredPosition`. `save` durably stores one of the bookie's records."""

    def __init__(self, store: EntryStore, save: Callable[[str, bytes], Awaitable[bool]]) -> None:
        self._store = store
        self._save = save

    def load(self) -> int:
        stored = self._store.meta.get(SCRUB_FROM)
        return 0 if stored is None else decode_counter(stored) - 1

    async def save(self, ledger_id: int) -> None:
        await self._save(SCRUB_FROM, encode_counter(ledger_id + 1))
