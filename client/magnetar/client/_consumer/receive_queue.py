"""The receive queue, which holds delivered messages until the application receives them.

Messages are stored as batches. `Message` objects are created one chunk at a time, when the application asks for
messages. Batches that were delivered before a seek are dropped.

Pure: this module does no I/O.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from contextlib import suppress
from copy import copy
from itertools import groupby, islice
from operator import length_hint
from typing import Protocol

from magnetar.client.errors import MagnetarError
from magnetar.client.message import BatchSource, Message, MessageBatch

CHUNK_MESSAGES = 256
"""The number of `Message` objects that are created at once."""

RUN_BYTES_MAX = 4 << 20
"""Prefetching for a burst ends once the batches of the prefetched messages have this many unpacked bytes."""

TAKE_BYTES_MAX = 32 << 20
"""Like RUN_BYTES_MAX, for the result of one `take`. It equals what a consumer buffers of uncompressed messages."""


def chunk_for(prefetch: int) -> int:
    """Returns the chunk size for a prefetch limit.

    The broker may deliver replacements as soon as a chunk is created, before the application has received its messages.
    Small chunks therefore keep the number of buffered messages close to `prefetch`.
    """
    return max(1, min(CHUNK_MESSAGES, prefetch // 4))


class BatchQueue(Protocol):
    """The part of the `deque` interface that a receive queue uses."""

    def __len__(self) -> int: ...
    def __iter__(self) -> Iterator[MessageBatch]: ...
    def append(self, batch: MessageBatch, /) -> None: ...
    def appendleft(self, batch: MessageBatch, /) -> None: ...
    def popleft(self) -> MessageBatch: ...


class ReceiveQueue:
    """Buffers delivered batches and turns them into `Message` objects on demand.

    Attributes:
        messages: The next message objects. Callers take from this iterator and call `load` when it is exhausted. It is
            emptied before it is replaced, so an old reference to it never yields a dropped message.
        fetched: The messages that were prefetched for a burst (see `bursts.py`). They precede all others. This is the
            only part of the queue that the application's threads use: they pop from its front, and the event loop takes
            messages back from its end.
        has_schemas: Returns whether the values of a batch can be decoded now. If not, the batch stays queued and
            `is_waiting` is set.
    """

    __slots__ = (
        "_at",
        "_current",
        "_failure",
        "_popped",
        "_ready",
        "chunk_messages",
        "fetched",
        "has_schemas",
        "is_waiting",
        "messages",
    )

    takes_joined = True
    """Whether a batch may have messages with different publish times."""

    def __init__(self, chunk_messages: int = CHUNK_MESSAGES) -> None:
        self.messages: Iterator[Message] = iter(())
        self.fetched = deque[Message]()
        self._popped = iter(self.fetched.popleft, None)
        self._ready: BatchQueue = deque()
        self._current: MessageBatch | None = None
        self._at = 0
        self._failure: MagnetarError | None = None
        self.chunk_messages = chunk_messages
        self.has_schemas: Callable[[MessageBatch], bool] | None = None
        self.is_waiting = False

    def put(self, batch: MessageBatch) -> None:
        self._ready.append(batch)

    def __bool__(self) -> bool:
        return bool(self._ready or self.fetched) or self._current is not None or length_hint(self.messages) > 0

    def count(self) -> int:
        """Returns the number of messages that the application has not received."""
        rest = 0 if self._current is None else len(self._current) - self._at
        return len(self.fetched) + length_hint(self.messages) + rest + sum(map(len, self._ready))

    def load(self) -> bool:
        """Creates the next chunk of messages, and returns False if there are none.

        Raises:
            MagnetarError: A batch cannot be decoded.
        """
        self._raise_failure()
        chunk = self._next_chunk(self.chunk_messages)
        self.messages = iter(chunk)
        return bool(chunk)

    def take(self, messages_max: int, before: Sequence[Message] = ()) -> list[Message]:
        """Returns the available messages.

        `before` is the number of messages that the caller has already taken, and counts toward `messages_max`. If a
        batch cannot be decoded, the messages that precede it are returned first, and the next call raises
        MagnetarError.
        """
        taken = list(before)
        if self.fetched:
            taken += islice(iter(self.next_fetched, None), messages_max - len(taken))
        if not taken:
            self._raise_failure()
        taken += islice(self.messages, messages_max - len(taken))
        room = TAKE_BYTES_MAX
        try:
            while len(taken) < messages_max and room > 0 and (chunk := self._next_chunk(messages_max - len(taken))):
                taken += chunk
                room -= chunk[0]._batch._unpacked_bytes
        except MagnetarError as error:
            # The application first receives the messages that precede the failure.
            self._failure = error
        if not taken:
            self._raise_failure()
        return taken

    def take_batch(self) -> MessageBatch | None:
        """Returns the rest of the next batch in columnar form, or None if there is no batch."""
        if self.fetched:
            self.requeue()
        self._raise_failure()
        made = list(self.messages)
        if made:
            first = made[0]
            if first._batch._is_joined:
                self.messages = iter(made[1:])
                return first.batch
            if self._current is first._batch:
                self.messages = iter(())
                self._finish_current()
                return first._batch.part(first._index)
            part = _parts(made)[0]
            self.messages = iter(made[len(part) :])
            return part
        batch = self._advance()
        if batch is None:
            return None
        if batch._is_joined:
            return self._next_chunk(1)[0].batch
        start = self._at
        self._finish_current()
        return batch.part(start)

    @property
    def first_message(self) -> Message | None:
        """The next message object that was created but not yet received by the application, if any."""
        return next(copy(self.messages), None)

    @property
    def is_at_joined(self) -> bool:
        """Whether the next message belongs to a joined batch that has been started. In other threads, it is a guess."""
        try:
            message: Message | None = self.fetched[0]
        except IndexError:
            message = self.first_message
        batch = self._current if message is None else message._batch
        return batch is not None and batch._is_joined

    @property
    def first(self) -> MessageBatch | None:
        """The next batch for the application, not counting messages for which objects were already created."""
        return self._current or next(iter(self._ready), None)

    def drop_void(self) -> None:
        """Drops the batches and message objects that a seek has made stale."""
        self.fetched.extend(self.take_fetched())
        made = list(self.messages)
        self.messages = iter(made if made and is_fresh(made[0]._batch) else ())
        self._keep(is_fresh)

    def drop_from(self, source: BatchSource) -> None:
        """Drops the batches of this source. Message objects are kept, because they count as received."""
        self._keep(lambda batch: batch.source is not source)

    def take_back(self, fetched: Iterable[Message] = ()) -> None:
        """Requeues messages that the application has not received: first `fetched`, then the created objects."""
        made = [*fetched, *self.messages]
        self.messages = iter(())
        if self._current is not None:
            self._ready.appendleft(self._current.part(self._at))
            self._current = None
        for batch in reversed(_parts(made)):
            batch.source.untook(batch)
            self._ready.appendleft(batch)

    def requeue(self) -> None:
        """Requeues all messages that the application has not received, including the fetched ones."""
        self.take_back(self.take_fetched())

    def sort_by_age(self) -> None:
        """Puts the batches in the order in which they were published."""
        self.requeue()
        self._ready = self._queue(sorted(self._ready, key=lambda batch: batch.publish_time_us))

    def prefetch(self, count: int) -> None:
        """Fills `fetched` up to `count` messages. Stops before a batch that is redelivered or cannot be decoded."""
        if self._failure is not None or ((first := self.first_message) is not None and is_redelivery(first._batch)):
            return
        missing = max(0, count - len(self.fetched))
        found = list(islice(self.messages, missing))
        held = {message._batch for message in self.fetched.copy()}
        room = RUN_BYTES_MAX - sum(batch._unpacked_bytes for batch in held)
        with suppress(MagnetarError):  # `load` raises the error when it is that batch's turn.
            while len(found) < missing and room > 0 and (batch := self._advance()) and not is_redelivery(batch):
                room -= batch._unpacked_bytes
                found += self._next_chunk(missing - len(found))
        self.fetched.extend(found)

    def next_created(self) -> Message | None:
        """Returns the next message whose object exists, or None if the caller has to call `load`."""
        return (self.next_fetched() if self.fetched else None) or next(self.messages, None)

    def next_fetched(self) -> Message | None:
        """Returns the next fetched message, skipping any that a seek made stale. A seek may affect only one shard."""
        message = None
        try:
            # Python checks for Ctrl-C between a call and the assignment of its result, but not within `for`.
            for message in self._popped:
                if message._batch.generation == message._batch.source.generation:
                    return message
        except IndexError:
            pass
        except BaseException:
            if message is not None:
                self.fetched.appendleft(message)
            raise
        return None

    def take_fetched(self) -> list[Message]:
        """Removes and returns all fetched messages. Pops from the back, as the application may be popping the front."""
        taken: deque[Message] = deque()
        with suppress(IndexError):
            while True:
                taken.appendleft(self.fetched.pop())
        return [message for message in taken if is_fresh(message._batch)]

    def drop_all(self) -> list[MessageBatch]:
        """Empties the queue and returns its batches, so that a queue consumer can release them."""
        rest = _parts([*self.take_fetched(), *self.messages])
        self.messages = iter(())
        if self._current is not None:
            rest.append(self._current.part(self._at))
        rest += self._ready
        self._keep(lambda batch: False)
        return rest

    def drop_slots(self, source: BatchSource, slots: Set[int]) -> list[MessageBatch]:
        """Removes and returns this source's messages in these slots, so that the caller can release them."""
        fetched, made = self.take_fetched(), list(self.messages)
        gone = dict.fromkeys(
            one for one in fetched + made if one._batch.source is source and one._batch.slots[one._index] in slots
        )
        self.fetched.extend([one for one in fetched if one not in gone])
        self.messages = iter([one for one in made if one not in gone])
        dropped = _parts(gone)
        if self._current is not None:
            self._ready.appendleft(self._current.part(self._at))
            self._current = None
        return dropped + self._drop_parts(source, lambda batch: batch.divided(slots))

    def drop_offsets(self, source: BatchSource, offsets: Set[int]) -> list[MessageBatch]:
        """Removes and returns this source's messages with these offsets."""
        self.requeue()
        return self._drop_parts(source, lambda batch: batch.with_offsets(offsets))

    def drop_source(self, source: BatchSource) -> list[MessageBatch]:
        """Removes and returns all of this source's messages that the application has not received."""
        self.requeue()
        return self._drop_parts(source, lambda batch: (batch, None))

    def _drop_parts(
        self, source: BatchSource, divide: Callable[[MessageBatch], tuple[MessageBatch | None, MessageBatch | None]]
    ) -> list[MessageBatch]:
        """Divides each queued batch of this source, and removes and returns the first parts."""
        dropped = []
        ready, self._ready = self._ready, self._queue()
        for batch in ready:
            found, rest = divide(batch) if batch.source is source else (None, batch)
            if found is not None:
                dropped.append(found)
                if rest is None:
                    source.dropped(batch, 0)
                else:
                    source.passed(len(found))
            if rest is not None:
                self._ready.append(rest)
        return dropped

    def _keep(self, keep: Callable[[MessageBatch], bool]) -> None:
        current = self._current
        if current is not None and not keep(current):
            self._current = None
            current.source.dropped(current, self._at)
        for batch in self._ready:
            if not keep(batch):
                batch.source.dropped(batch, 0)
        self._ready = self._queue(filter(keep, self._ready))

    def _queue(self, batches: Iterable[MessageBatch] = ()) -> BatchQueue:
        """Creates the underlying queue, filled with these batches."""
        return deque(batches)

    def _next_chunk(self, messages_max: int) -> list[Message]:
        batch = self._advance()
        if batch is None:
            return []
        start = self._at
        stop = min(len(batch), start + messages_max)
        try:
            chunk = batch.messages(start, stop)
        except MagnetarError:
            self._current = None
            batch.source.dropped(batch, start)
            raise
        self._at = stop
        if stop == len(batch):
            self._current = None
        batch.source.took(batch, start, stop)
        return chunk

    def _advance(self) -> MessageBatch | None:
        """Returns the batch that the next messages come from, or None if no batch is ready."""
        self.is_waiting = False
        while self._current is None and self._ready:
            batch = self._ready.popleft()
            if not is_fresh(batch):
                batch.source.dropped(batch, 0)
            elif self.has_schemas is None or self.has_schemas(batch):
                self._current, self._at = batch, 0
            else:
                self._ready.appendleft(batch)
                self.is_waiting = True
                break
        return self._current

    def _finish_current(self) -> None:
        """Marks the rest of the current batch as taken, because the application receives it in columnar form."""
        batch, self._current = self._current, None
        if batch is not None:
            batch.source.took(batch, self._at, len(batch))

    def _raise_failure(self) -> None:
        failure, self._failure = self._failure, None
        if failure is not None:
            raise failure


def _parts(messages: Iterable[Message]) -> list[MessageBatch]:
    """Converts messages back into batches, leaving out any messages between them that were dropped."""
    places = groupby(enumerate(messages), key=lambda place: (id(place[1]._batch), place[1]._index - place[0]))
    parts = [[message for _, message in group] for _, group in places]
    return [part[0]._batch.part(part[0]._index, part[-1]._index + 1) for part in parts]


def is_fresh(batch: MessageBatch) -> bool:
    """Returns whether the batch was delivered after the latest seek."""
    return batch.generation == batch.source.generation


def is_redelivery(batch: MessageBatch) -> bool:
    """Returns whether the batch comes from a queue and may have messages that were delivered before."""
    return bool(batch._redeliveries) and batch.hold is not None
