"""The blocking table view."""

from collections.abc import (
    AsyncIterator,
    ItemsView,
    Iterator,
    Mapping,
    ValuesView,
)
from typing import Any

from magnetar.client import table as aio_table
from magnetar.client.sync._facade import Scoped


class TableView(Scoped[aio_table.TableView[Any]], Mapping[aio_table.Key, Any]):
    """A mapping from each key of a topic to its last value. See `magnetar.client.TableView`.

    The table changes in the background at any time, so `items` and `values` work on a copy.
    """

    def __getitem__(self, key: aio_table.Key) -> Any:
        return self._inner[key]

    def __contains__(self, key: object) -> bool:
        return key in self._inner

    def __iter__(self) -> Iterator[aio_table.Key]:
        return iter(self._inner)

    def __len__(self) -> int:
        return len(self._inner)

    def snapshot(self) -> dict[aio_table.Key, Any]:
        """Returns a copy of the table."""
        return self._inner.snapshot()

    def items(self) -> ItemsView[aio_table.Key, Any]:
        return self.snapshot().items()

    def values(self) -> ValuesView[Any]:
        return self.snapshot().values()

    def changes(self) -> Iterator[tuple[aio_table.Key, Any]]:
        """Iterates over the keys that change after this call. See `magnetar.client.TableView.changes`."""

        async def begin() -> AsyncIterator[tuple[aio_table.Key, Any]]:
            return self._inner.changes()

        async def following() -> Any:
            return await anext(changes, None)

        changes = self._run(begin())
        return iter(lambda: self._run(following()), None)
