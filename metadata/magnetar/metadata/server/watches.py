"""Tracks all watches of a server and their positions. This module is synchronous and only holds state.

A watch does not buffer events; it stores only the next revision that it has not seen. A watch is *synced* when it has
seen all revisions. A synced watch is indexed by key, and the next revision with a matching change makes it *ready*. The
stream serves a ready watch at the client's pace, from the recent revisions in memory or, if the watch is further
behind, from the tables. A slow reader therefore uses no extra memory, does not delay other readers, and misses nothing
until the revisions that it needs are compacted.
"""

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import islice

from magnetar.etcd.etcd_pb2 import Event, KeyValue, WatchCreateRequest
from magnetar.metadata.backends.sqlite_tables import KeyChange, Revision, Span, span_of_key
from magnetar.metadata.server.checks import span_of
from magnetar.metadata.server.evaluation import to_key_value

WATCHES_MAX = 100_000
WINDOW_CHANGES_MAX = 10_000
WINDOW_BYTES_MAX = 32 << 20
PAGE_CHANGES_MAX = 1000
"""The maximum number of changes that a watch reads in one step."""
PAGE_BYTES_MAX = 256 << 10


@dataclass(eq=False, slots=True)
class ServedWatch:
    """The server-side state of one watch.

    Attributes:
        next_revision: The first revision that has not been sent.
        on_ready: Called when the watch is not synced and has revisions to read.
    """

    watch_id: int
    span: Span
    next_revision: int
    on_ready: Callable[[ServedWatch], None]
    puts: bool = True
    deletes: bool = True
    want_previous: bool = False
    fragment: bool = False
    progress_notify: bool = False
    synced: bool = False
    has_sent: bool = False
    """Whether events were sent to this watch since the stream last sent its periodic progress responses."""

    @property
    def keys_bytes(self) -> int:
        return len(self.span.low) + len(self.span.high or b"")

    def events(self, revision: Revision) -> Iterator[Event]:
        for change in revision.changes:
            if change.key in self.span and (self.puts if change.current else self.deletes):
                yield _to_event(change, revision.number, self.want_previous)


def watch_of(
    request: WatchCreateRequest, watch_id: int, next_revision: int, on_ready: Callable[[ServedWatch], None]
) -> ServedWatch:
    return ServedWatch(
        watch_id,
        span_of(request.key or b"\0", request.range_end),
        next_revision,
        on_ready,
        puts=WatchCreateRequest.FILTER_TYPE_NO_PUT not in request.filters,
        deletes=WatchCreateRequest.FILTER_TYPE_NO_DELETE not in request.filters,
        want_previous=request.want_previous,
        fragment=request.fragment,
        progress_notify=request.progress_notify,
    )


class Watches:
    """All watches of a server, and the newest revisions. A RevisionListener of the engine."""

    def __init__(self) -> None:
        self.revision = 0
        self.compacted = -1
        self.total = 0
        """Number of watches."""
        self.written_bytes = 0
        """The total size of all revisions since the server started."""
        self._oldest = 0
        self._window: deque[Revision] = deque()
        self._window_changes = 0
        self._window_bytes = 0
        self._of_key: dict[bytes, dict[ServedWatch, None]] = {}
        self._of_ranges: dict[ServedWatch, None] = {}

    def start(self, oldest: int, revision: int) -> None:
        self._oldest = oldest
        self.revision = revision

    def append(self, revision: Revision) -> None:
        self.revision = revision.number
        self.written_bytes += revision.size_bytes
        self._window.append(revision)
        self._window_changes += len(revision.changes)
        self._window_bytes += revision.size_bytes
        while self._window_changes > WINDOW_CHANGES_MAX or self._window_bytes > WINDOW_BYTES_MAX:
            self._drop_oldest()
        for watch in self._concerned(revision):
            self._become_ready(watch, revision.number)

    def enter(self, watch: ServedWatch) -> None:
        self.total += 1
        self.update_state(watch)

    def leave(self, watch: ServedWatch) -> None:
        self.total -= 1
        if watch.synced:
            watch.synced = False
            self._unindex(watch)

    def update_state(self, watch: ServedWatch) -> None:
        """Marks the watch as synced, or as ready if it has not seen all revisions."""
        if watch.next_revision > self.revision:
            watch.synced = True
            self._index(watch)[watch] = None
        else:
            watch.on_ready(watch)

    def page(self, first: int) -> list[Revision] | None:
        """Returns a page of revisions starting at `first`, or None if `first` is not in memory."""
        if first < self._oldest:
            return None
        start = max(0, first - self._window[0].number) if self._window else 0
        return take_page(islice(self._window, start, None))

    def _drop_oldest(self) -> None:
        dropped = self._window.popleft()
        self._window_changes -= len(dropped.changes)
        self._window_bytes -= dropped.size_bytes
        self._oldest = dropped.number + 1

    def _concerned(self, revision: Revision) -> list[ServedWatch]:
        """Returns the synced watches that match a change in this revision."""
        found: dict[ServedWatch, None] = {}
        for change in revision.changes:
            found.update(self._of_key.get(change.key, {}))
        keys = [change.key for change in revision.changes]
        for watch in self._of_ranges:
            if any(key in watch.span for key in keys):
                found[watch] = None
        return [watch for watch in found if watch.next_revision <= revision.number]

    def _become_ready(self, watch: ServedWatch, revision: int) -> None:
        watch.synced = False
        watch.next_revision = revision
        self._unindex(watch)
        watch.on_ready(watch)

    def _index(self, watch: ServedWatch) -> dict[ServedWatch, None]:
        if watch.span == span_of_key(watch.span.low):
            return self._of_key.setdefault(watch.span.low, {})
        return self._of_ranges

    def _unindex(self, watch: ServedWatch) -> None:
        index = self._index(watch)
        del index[watch]
        if not index and index is not self._of_ranges:
            del self._of_key[watch.span.low]


def take_page(revisions: Iterator[Revision]) -> list[Revision]:
    """Returns as many of the leading revisions as a watch reads in one step."""
    page: list[Revision] = []
    changes = size_bytes = 0
    for revision in revisions:
        page.append(revision)
        changes += len(revision.changes)
        size_bytes += revision.size_bytes
        if changes >= PAGE_CHANGES_MAX or size_bytes >= PAGE_BYTES_MAX:
            break
    return page


def _to_event(change: KeyChange, revision: int, want_previous: bool) -> Event:
    event = Event()
    if change.current is not None:
        event.kv.CopyFrom(to_key_value(change.current))
    else:
        event.type = Event.EVENT_TYPE_DELETE
        event.kv.CopyFrom(KeyValue(key=change.key, mod_revision=revision))
    previous = change.previous
    # A value written earlier in the same transaction does not count as the previous value.
    if want_previous and previous is not None and previous.mod_revision < revision:
        event.previous.CopyFrom(to_key_value(previous))
    return event
