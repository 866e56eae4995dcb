"""Deliveries that the user has not received. Pure.

Deliveries stay batches; `Message` objects are created a chunk at a time, when the user asks for messages. Deliveries
from before a seek are dropped.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from copy import copy
from itertools import groupby, islice
from operator import length_hint
from typing import Protocol

from magnetar.client.errors import MagnetarError
from magnetar.client.message import BatchSource, Message, MessageBatch

CHUNK_MESSAGES = 256
"""Message objects that are created at once."""


def chunk_for(prefetch: int) -> int:
    """Messages of a chunk count as taken when it is created. Small chunks keep the buffer near `prefetch`."""
    return max(1, min(CHUNK_MESSAGES, prefetch // 4))


class BatchQueue(Protocol):
    """As a deque."""

    def __len__(self) -> int: ...
    def __iter__(self) -> Iterator[MessageBatch]: ...
    def append(self, batch: MessageBatch, /) -> None: ...
    def appendleft(self, batch: MessageBatch, /) -> None: ...
    def popleft(self) -> MessageBatch: ...


class ReceiveQueue:
    """messages     the next message objects: take from it, and call `load` when it is empty. It is emptied before
                 it is replaced, so an iterator over it never gives a message that was dropped
    has_schemas  whether the values of a batch can be decoded now; else it stays here, and `is_waiting`
    """

    __slots__ = ("_at", "_current", "_failure", "_ready", "chunk_messages", "has_schemas", "is_waiting", "messages")

    def __init__(self, chunk_messages: int = CHUNK_MESSAGES) -> None:
        self.messages: Iterator[Message] = iter(())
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
        return bool(self._ready) or self._current is not None or length_hint(self.messages) > 0

    def load(self) -> bool:
        """Create the next messages. False: the inbox is empty. Raises MagnetarError if a batch cannot be decoded."""
        self._raise_failure()
        chunk = self._next_chunk(self.chunk_messages)
        self.messages = iter(chunk)
        return bool(chunk)

    def take(self, messages_max: int, before: Sequence[Message] = ()) -> list[Message]:
        """All messages that are here, at most this number with those that the caller took `before`. Raises as `load`;
        the messages in front of a failure are returned first."""
        if not before:
            self._raise_failure()
        taken = [*before, *islice(self.messages, messages_max - len(before))]
        try:
            while len(taken) < messages_max and (chunk := self._next_chunk(messages_max - len(taken))):
                taken += chunk
        except MagnetarError as error:
            # The user gets the messages before it first.
            self._failure = error
        if not taken:
            self._raise_failure()
        return taken

    def take_batch(self) -> MessageBatch | None:
        """The rest of one delivery, as columns."""
        self._raise_failure()
        made = list(self.messages)
        if made:
            first = made[0]
            if self._current is first.batch:
                self.messages = iter(())
                self._finish_current()
                return first.batch.part(first.index)
            part = _parts(made)[0]
            self.messages = iter(made[len(part) :])
            return part
        batch = self._advance()
        if batch is None:
            return None
        start = self._at
        self._finish_current()
        return batch.part(start)

    @property
    def first_message(self) -> Message | None:
        """The next message object, if some were created that the user has not got."""
        return next(copy(self.messages), None)

    @property
    def first(self) -> MessageBatch | None:
        """The batch that the user gets next, if no message objects were made of it."""
        return self._current or next(iter(self._ready), None)

    def drop_void(self) -> None:
        """Drop deliveries of an older generation, also message objects."""
        made = list(self.messages)
        self.messages = iter(made if made and is_fresh(made[0].batch) else ())
        self._keep(is_fresh)

    def drop_from(self, source: BatchSource) -> None:
        """Drop deliveries of this source, but not message objects: they count as received."""
        self._keep(lambda batch: batch.source is not source)

    def take_back(self, fetched: Iterable[Message] = ()) -> None:
        """Message objects that were created, and before them `fetched` ones, wait again: the user has not got them."""
        made = [*fetched, *self.messages]
        self.messages = iter(())
        if self._current is not None:
            self._ready.appendleft(self._current.part(self._at))
            self._current = None
        for batch in reversed(_parts(made)):
            batch.source.untook(batch)
            self._ready.appendleft(batch)

    def drop_all(self) -> list[MessageBatch]:
        """Drop everything. Returns it, for a queue to give back."""
        rest = _parts(self.messages)
        self.messages = iter(())
        if self._current is not None:
            rest.append(self._current.part(self._at))
        rest += self._ready
        self._keep(lambda batch: False)
        return rest

    def drop_slots(self, source: BatchSource, slots: Set[int]) -> list[MessageBatch]:
        """Drop what this source delivered of these slots. Returns it, to be given back."""
        made = list(self.messages)
        gone = [one for one in made if one.batch.source is source and one.batch.slots[one.index] in slots]
        if gone:
            kept = {one.index for one in made} - {one.index for one in gone}
            self.messages = iter([one for one in made if one.index in kept])
        else:
            self.messages = iter(made)
        dropped = [one.batch.part(one.index, one.index + 1) for one in gone]
        if self._current is not None:
            self._ready.appendleft(self._current.part(self._at))
            self._current = None
        ready, self._ready = self._ready, self._queue()
        for batch in ready:
            found, rest = batch.divided(slots) if batch.source is source else (None, batch)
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
        """A queue of these batches."""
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
        """The batch from which messages come next."""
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
        """The rest of the current batch goes to the user as columns."""
        batch, self._current = self._current, None
        if batch is not None:
            batch.source.took(batch, self._at, len(batch))

    def _raise_failure(self) -> None:
        failure, self._failure = self._failure, None
        if failure is not None:
            raise failure


def _parts(messages: Iterable[Message]) -> list[MessageBatch]:
    """The same messages as batches: without those between them that were dropped."""
    places = groupby(enumerate(messages), key=lambda place: (id(place[1].batch), place[1].index - place[0]))
    parts = [[message for _, message in group] for _, group in places]
    return [part[0].batch.part(part[0].index, part[-1].index + 1) for part in parts]


def is_fresh(batch: MessageBatch) -> bool:
    """It was not delivered before a seek."""
    return batch.generation == batch.source.generation
