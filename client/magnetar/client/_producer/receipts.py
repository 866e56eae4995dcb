"""What `send_nowait`, `send_many` and `ack` return: objects to await.

A receipt is an index in a batch. It needs no future: each `await` creates its own, so that cancelling one does not
affect others that wait for the same batch.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections.abc import Callable, Generator, Sequence
from contextlib import suppress
from functools import partial
from itertools import accumulate
from threading import get_ident
from typing import TypeVar, overload

from magnetar.client._core.completion import Completion
from magnetar.client._producer.batching import Batch
from magnetar.client.errors import MagnetarError
from magnetar.client.message_id import MessageId

T = TypeVar("T")


def wait_for_end(completion: Completion, members: int = 1) -> Generator[object, None, None]:
    """Wait until it ends, or other ones take its place, in any event loop. Use it with `yield from`."""
    if not completion.ended:
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        completion.listen(partial(_end_wait, future, get_ident()), members)
        if completion.ended:
            _resolve(future)  # It ended in another thread, before it had the listener.
        yield from future.__await__()


def _end_wait(future: asyncio.Future[None], thread: int) -> None:
    """Called from any thread. `thread` runs the future's event loop."""
    if get_ident() == thread:
        _resolve(future)
    else:
        with suppress(RuntimeError):  # The loop of this wait is closed.
            future.get_loop().call_soon_threadsafe(_resolve, future)


def _resolve(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)


def _call_soon(loop: asyncio.AbstractEventLoop, thread: int, callback: Callable[[T], object], argument: T) -> None:
    """Called from any thread. `thread` runs the loop, and needs no system call to wake it."""
    if get_ident() == thread:
        loop.call_soon(callback, argument)
    else:
        loop.call_soon_threadsafe(callback, argument)


class EndOf:
    """Await the end of a completion. A failure is not raised."""

    __slots__ = ("_completion",)

    def __init__(self, completion: Completion) -> None:
        self._completion = completion

    def __await__(self) -> Generator[object, None, None]:
        yield from wait_for_end(self._completion)


class BatchEnded:
    """Await the end of a batch, or of all its parts if it was divided. Failures are not raised."""

    __slots__ = ("_batch",)

    def __init__(self, batch: Batch) -> None:
        self._batch = batch

    def __await__(self) -> Generator[object, None, None]:
        batch = self._batch
        if batch.moved is None:
            yield from wait_for_end(batch, 0)
        for part in dict.fromkeys(part for part, _ in batch.moved or ()):
            yield from BatchEnded(part).__await__()


class SpanEnded:
    """Await the end of neighbours in a batch, which may be divided meanwhile. Returns their first failure: the caller
    raises it, so it counts as seen for them, but not for other messages of the batch."""

    __slots__ = ("_batch", "_count", "_first")

    def __init__(self, batch: Batch, first: int, count: int) -> None:
        self._batch = batch
        self._first = first
        self._count = count

    def __await__(self) -> Generator[object, None, MagnetarError | None]:
        batch = self._batch
        if batch.ended:
            batch.listened += self._count
        elif batch.moved is None:
            yield from wait_for_end(batch, self._count)
        if batch.moved is None:
            return batch.error
        places: dict[Batch, list[int]] = {}
        for part, index in batch.moved[self._first : self._first + self._count]:
            places.setdefault(part, []).append(index)
        failure: MagnetarError | None = None
        for part, indices in places.items():  # They are neighbours there, too.
            error = yield from SpanEnded(part, indices[0], len(indices)).__await__()
            failure = failure or error
        return failure


class Receipt:
    """A message that is being sent. `await` returns its MessageId when it is durable, or raises its failure.

    Receipts of one batch end together. Several tasks can await one, and cancelling a wait has no other effect.
    """

    __slots__ = ("_batch", "_index", "_seen")

    def __init__(self, batch: Batch, index: int) -> None:
        # `Producer.send_nowait` sets the same fields without this call.
        self._batch = batch
        self._index = index
        self._seen: Batch | None = None
        """The batch in which its outcome counts as seen."""

    def _see(self, batch: Batch) -> int:
        """The user gets the outcome of this message. Returns how many of the batch that adds: others may be unseen."""
        if self._seen is batch:
            return 0
        self._seen = batch
        return 1

    def done(self) -> bool:
        """The outcome is known."""
        return self._locate().ended

    @property
    def is_stored(self) -> bool:
        """The message is confirmed."""
        batch = self._locate()
        return batch.ended and batch.error is None

    def result(self) -> MessageId:
        """The id of the durable message. Raises its failure, or asyncio.InvalidStateError while it is not confirmed."""
        batch = self._locate()
        if not batch.ended:
            raise asyncio.InvalidStateError("the message is not confirmed yet: await the receipt")
        if batch.error is not None:
            batch.listened += self._see(batch)
            raise batch.error.again()
        return MessageId(batch.shard, batch.offset_of(self._index))

    def exception(self) -> MagnetarError | None:
        """The failure; None if the message is durable. Raises asyncio.InvalidStateError while it is not confirmed."""
        try:
            self.result()
        except MagnetarError as error:
            return error
        return None

    def add_done_callback(self, callback: Callable[[Receipt], object]) -> None:
        """Call the function with this receipt, from the event loop, soon after the outcome is known."""
        loop, thread = asyncio.get_running_loop(), get_ident()

        def notify() -> None:
            batch = self._locate()
            if batch.ended:
                _call_soon(loop, thread, callback, self)
            else:
                batch.listen(notify, self._see(batch))

        batch = self._locate()
        batch.listen(notify, self._see(batch))

    def __await__(self) -> Generator[object, None, MessageId]:
        batch = self._locate()
        while not batch.ended:
            yield from wait_for_end(batch, self._see(batch))
            batch = self._locate()
        return self.result()

    def _locate(self) -> Batch:
        """The batch that has the message now."""
        while (moved := self._batch.moved) is not None:
            self._batch, self._index = moved[self._index]
        return self._batch

    def __repr__(self) -> str:
        return f"<Receipt {'done' if self.done() else 'pending'}>"


class MessageIds(Sequence[MessageId]):
    """The ids of messages that were sent together, in their order. They are created on access."""

    __slots__ = ("_ends", "_order", "_spans")

    def __init__(self, spans: Sequence[tuple[Batch, int, int]], order: Sequence[int] | None) -> None:
        """spans   batch, first index, count: where the messages are, one span after the other
        order   for each message its number in the spans; None: they have the order of the messages
        """
        self._spans = spans
        self._ends = list(accumulate(count for _, _, count in spans))
        self._order = order

    def __len__(self) -> int:
        return self._ends[-1] if self._ends else 0

    @overload
    def __getitem__(self, index: int) -> MessageId: ...
    @overload
    def __getitem__(self, index: slice) -> list[MessageId]: ...
    def __getitem__(self, index: int | slice) -> MessageId | list[MessageId]:
        if isinstance(index, slice):
            return [self[i] for i in range(*index.indices(len(self)))]
        if index < 0:
            index += len(self)
        if not 0 <= index < len(self):
            raise IndexError("index is beyond the messages that were sent")
        return self.receipt(index).result()

    def __repr__(self) -> str:
        return f"<MessageIds of {len(self)} messages>"

    def receipt(self, index: int) -> Receipt:
        """The receipt of one message."""
        number = index if self._order is None else self._order[index]
        place = bisect_right(self._ends, number)
        batch, first, count = self._spans[place]
        return Receipt(batch, first + number - (self._ends[place] - count))

    def confirmed(self) -> list[MessageId | None]:
        """The ids; None for each message that is not confirmed."""
        found: list[MessageId | None] = []
        for index in range(len(self)):
            receipt = self.receipt(index)
            found.append(receipt.result() if receipt.is_stored else None)
        return found


class Acknowledgement:
    """An acknowledgement that is being sent. `await` it until it is durable; its group ends together."""

    __slots__ = ("_group",)

    def __init__(self, group: Completion) -> None:
        self._group = group

    def done(self) -> bool:
        """The outcome is known."""
        return self._group.ended

    def result(self) -> None:
        """Returns if it is durable. Raises its failure, or asyncio.InvalidStateError while it is not confirmed."""
        if not self._group.ended:
            raise asyncio.InvalidStateError("the acknowledgement is not confirmed yet: await it")
        if self._group.error is not None:
            raise self._group.error.again()

    def add_done_callback(self, callback: Callable[[Acknowledgement], object]) -> None:
        """Call the function with this object, from the event loop, soon after the outcome is known."""
        self._group.listen(partial(_call_soon, asyncio.get_running_loop(), get_ident(), callback, self))

    def __await__(self) -> Generator[object, None, None]:
        yield from wait_for_end(self._group)
        self.result()

    def __repr__(self) -> str:
        return f"<Acknowledgement {'done' if self.done() else 'pending'}>"
