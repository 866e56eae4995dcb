"""A sorted list of texts for each key, in which an operation reads only a few state rows however long the list is.

Each list is a B-tree whose pages are state rows. A page is a JSON object with `entries`, and an inner page also has
`pages`, the numbers of its children. The entry before a child is at most as great as all entries under that child, and
the first child has none. Pages are split when they grow, and removed when they are empty. The first page is stored
under the key of the list, and also has the list's `order`, which tells how its entries were computed.

Pure: this module does no I/O.
"""

import json
from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator
from typing import Any, TypeAlias

from magnetar.pipelines._sql.running.keyed_state import Space, StepState

PAGE_ENTRIES_MAX = 64

_Page: TypeAlias = dict[str, Any]


class SortedList:
    """The list of one key. Changes reach the state when `save` is called."""

    def __init__(self, state: StepState, space: Space, key: str) -> None:
        self._state, self._space, self._key = state, space, key
        self._pages: dict[str, _Page] = {}
        self._changed: dict[str, _Page | None] = {}

    @property
    def order(self) -> str | None:
        """The argument of the last `reset`, or None if the list does not exist."""
        return self._page(self._key).get("order")

    def reset(self, order: str) -> None:
        """Removes all entries."""
        self._remove_under(self._key)
        self._pages[self._key] = self._changed[self._key] = {"order": order, "entries": []}

    def add(self, entry: str) -> None:
        path = self._path(entry)
        insort(self._changing(path[-1][0])["entries"], entry)
        for (name, _), (parent, at) in zip(path[:0:-1], path[-2::-1], strict=True):
            if len(self._page(name)["entries"]) > PAGE_ENTRIES_MAX:
                self._split(name, parent, at)
        if len((root := self._page(self._key))["entries"]) > PAGE_ENTRIES_MAX:
            child = self._new({part: root.pop(part) for part in ("entries", "pages") if part in root})
            root |= {"entries": [], "pages": [child]}
            self._split(child, self._key, 0)

    def remove(self, entry: str) -> bool:
        """Returns whether the list had the entry."""
        path = self._path(entry)
        name, at = path.pop()
        if self._page(name)["entries"][at - 1 : at] != [entry]:
            return False
        del self._changing(name)["entries"][at - 1]
        is_empty = not self._page(name)["entries"]
        while is_empty and path:
            self._changed[name] = None
            name, at = path.pop()
            page = self._changing(name)
            del page["pages"][at], page["entries"][max(0, at - 1) : max(1, at)]
            is_empty = not page["pages"]
        if is_empty:
            self._page(self._key).pop("pages", None)
        return True

    def before(self, entry: str, name: str | None = None) -> Iterator[str]:
        """Yields the lesser entries, the nearest first."""
        page = self._page(name or self._key)
        at = bisect_left(page["entries"], entry)
        if "pages" not in page:
            yield from reversed(page["entries"][:at])
        for child in reversed(page.get("pages", [])[: at + 1]):
            yield from self.before(entry, child)

    def after(self, entry: str, name: str | None = None) -> Iterator[str]:
        """Yields the greater entries, the nearest first."""
        page = self._page(name or self._key)
        at = bisect_right(page["entries"], entry)
        if "pages" not in page:
            yield from page["entries"][at:]
        for child in page.get("pages", [])[at:]:
            yield from self.after(entry, child)

    def save(self) -> None:
        """Stores the changed pages. An empty list leaves no state."""
        for name, page in self._changed.items():
            has_content = page is not None and (page["entries"] or page.get("pages"))
            self._space.changes[name] = json.dumps(page, separators=(",", ":")) if has_content else None
        self._changed.clear()

    def _page(self, name: str) -> _Page:
        if name not in self._pages:
            self._pages[name] = json.loads(self._space.get(name) or '{"entries":[]}')
        return self._pages[name]

    def _changing(self, name: str) -> _Page:
        page = self._changed[name] = self._page(name)
        return page

    def _new(self, page: _Page) -> str:
        name = str(self._state.numbers(1)[0])  # A key is a JSON array, so it is never a number.
        self._pages[name] = self._changed[name] = page
        return name

    def _path(self, entry: str) -> list[tuple[str, int]]:
        """Returns the pages down to the leaf for an entry, each with its count of entries that are not greater."""
        path, name = [], self._key
        while True:
            page = self._page(name)
            path.append((name, at := bisect_right(page["entries"], entry)))
            if "pages" not in page:
                return path
            name = page["pages"][at]

    def _split(self, name: str, parent: str, at: int) -> None:
        """Moves the second half of a page, which is child number `at` of its parent, to a new page."""
        page, middle = self._changing(name), PAGE_ENTRIES_MAX // 2
        page["entries"], moved = page["entries"][:middle], page["entries"][middle:]
        sibling = {"entries": moved}
        if "pages" in page:
            sibling = {"entries": moved[1:], "pages": page["pages"][middle + 1 :]}
            del page["pages"][middle + 1 :]
        self._changing(parent)["entries"].insert(at, moved[0])
        self._page(parent)["pages"].insert(at + 1, self._new(sibling))

    def _remove_under(self, name: str) -> None:
        for child in self._page(name).get("pages", ()):
            self._remove_under(child)
            self._changed[child] = None
