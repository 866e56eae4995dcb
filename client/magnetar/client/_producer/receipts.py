"""The awaitable objects that `send_nowait`, `send_many` and `ack` return.

A receipt is an index into a batch and holds no future. Each `await` creates its own future, so cancelling one wait does
not affect other waits for the same batch.

A batch can be divided into new batches while a caller waits for it (see `batching.py`). The wait then continues on the
new batches.

A message's outcome counts as *seen* once the application waits for it, registers a callback or retrieves its error.
`Batch.listened` counts these messages, so that the producer does not report their errors a second time.
"""

import asyncio
from bisect import bisect_right
from collections.abc import Callable, Generator, Sequence
from contextlib import suppress
from functools import partial
from itertools import accumulate
from threading import get_ident
from typing import overload

from magnetar.client._core.completion import Completion
from magnetar.client._producer.batching import Batch
from magnetar.client.errors import MagnetarError
from magnetar.client.message_id import MessageId


def wait_for_end(completion: Completion, members: int = 1) -> Generator[object]:
    """Waits, in any event loop, until the completion ends or, for a batch, is divided. Use it with `yield from`."""
    if not completion.ended:
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        completion.listen(partial(_end_wait, future, get_ident()), members)
        if completion.ended:
            _resolve(future)  # The completion ended in another thread before the listener was added.
        yield from future.__await__()


def _end_wait(future: asyncio.Future[None], thread: int) -> None:
    """Resolves the future from any thread. `thread` is the thread that runs the future's event loop."""
    if get_ident() == thread:
        _resolve(future)
    else:
        with suppress(RuntimeError):  # The waiter's event loop is closed.
            future.get_loop().call_soon_threadsafe(_resolve, future)


def _resolve(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)


def _call_soon[T](loop: asyncio.AbstractEventLoop, thread: int, callback: Callable[[T], object], argument: T) -> None:
    """Schedules a callback from any thread. The loop's own `thread` needs no system call to wake the loop."""
    if get_ident() == thread:
        loop.call_soon(callback, argument)
    else:
        loop.call_soon_threadsafe(callback, argument)


class EndOf:
    """An awaitable that waits for a completion to end, without raising its error."""

    __slots__ = ("_completion",)

    def __init__(self, completion: Completion) -> None:
        self._completion = completion

    def __await__(self) -> Generator[object]:
        yield from wait_for_end(self._completion)


class BatchEnded:
    """An awaitable that waits for a batch, or for all its parts if it was divided, without raising errors."""

    __slots__ = ("_batch",)

    def __init__(self, batch: Batch) -> None:
        self._batch = batch

    def __await__(self) -> Generator[object]:
        batch = self._batch
        if batch.moved is None:
            yield from wait_for_end(batch, 0)
        for part in dict.fromkeys(part for part, _ in batch.moved or ()):
            yield from BatchEnded(part).__await__()


class Receipt:
    """The pending result of a send. Awaiting it returns the MessageId once the message is durable, or raises.

    The receipts of one batch complete together. Several tasks can await the same receipt, and cancelling a wait has no
    other effect.
    """

    __slots__ = ("_batch", "_index", "_seen")

    def __init__(self, batch: Batch, index: int) -> None:
        # `Producer.send_nowait` sets the same fields without calling this constructor. Keep the two in sync.
        self._batch = batch
        self._index = index
        self._seen: Batch | None = None
        """The batch in which this message's outcome was counted as seen."""

    def _see(self, batch: Batch) -> int:
        """Marks this message's outcome as seen. Returns the increase in the batch's count of seen messages, 0 or 1."""
        if self._seen is batch:
            return 0
        self._seen = batch
        return 1

    def done(self) -> bool:
        """Returns whether the outcome is known."""
        return self._locate().ended

    @property
    def is_stored(self) -> bool:
        """Whether the message is confirmed as stored."""
        batch = self._locate()
        return batch.ended and batch.error is None

    def result(self) -> MessageId:
        """Returns the stored message's ID. Raises its error, or asyncio.InvalidStateError while it is pending."""
        batch = self._locate()
        if not batch.ended:
            raise asyncio.InvalidStateError("the message is not confirmed yet: await the receipt")
        if batch.error is not None:
            batch.listened += self._see(batch)
            raise batch.error.again()
        return MessageId(batch.shard, batch.offset_of(self._index))

    def exception(self) -> MagnetarError | None:
        """Returns the error, or None if the message is durable. Raises asyncio.InvalidStateError while it is
        pending."""
        try:
            self.result()
        except MagnetarError as error:
            return error
        return None

    def add_done_callback(self, callback: Callable[[Receipt], object]) -> None:
        """Calls `callback` with this receipt, from the event loop, soon after the outcome is known."""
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
        """Returns the batch that now contains the message."""
        while (moved := self._batch.moved) is not None:
            self._batch, self._index = moved[self._index]
        return self._batch

    def __repr__(self) -> str:
        return f"<Receipt {'done' if self.done() else 'pending'}>"


class MessageIds(Sequence[MessageId]):
    """The IDs of messages that were sent together, in the order of the messages. They are created on access."""

    __slots__ = ("_ends", "_order", "_spans")

    def __init__(self, spans: Sequence[tuple[Batch, int, int]], order: Sequence[int] | None) -> None:
        """Creates the sequence from the places of the messages in their batches.

        Args:
            spans: Where the messages are, as tuples of batch, first index and count.
            order: Each message's position in the concatenated spans, or None if the spans are in message order.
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
            raise IndexError("the index is out of range for the messages that were sent")
        return self.receipt(index).result()

    def __repr__(self) -> str:
        return f"<MessageIds of {len(self)} messages>"

    def receipt(self, index: int) -> Receipt:
        """Returns the receipt of one message."""
        number = index if self._order is None else self._order[index]
        place = bisect_right(self._ends, number)
        batch, first, count = self._spans[place]
        return Receipt(batch, first + number - (self._ends[place] - count))

    def texts(self) -> list[str]:
        """Returns the IDs as "shard:offset" texts. This is several times as fast as calling `str` for each ID."""
        texts: list[str] = []
        for batch, first, count in self._spans:
            is_plain = batch.moved is None and batch.ended and batch.error is None and batch.offsets is None
            if is_plain and batch.offset is not None:
                prefix, start = f"{batch.shard}:", batch.offset + first
                texts += [f"{prefix}{offset}" for offset in range(start, start + count)]
            else:
                texts += [str(Receipt(batch, index).result()) for index in range(first, first + count)]
        return texts if self._order is None else [texts[number] for number in self._order]

    def confirmed(self) -> list[MessageId | None]:
        """Returns the IDs, with None for each message that is not confirmed."""
        found: list[MessageId | None] = []
        for index in range(len(self)):
            receipt = self.receipt(index)
            found.append(receipt.result() if receipt.is_stored else None)
        return found


class Acknowledgement:
    """A pending acknowledgement.

    Await it to wait until it is durable. Acknowledgements that are sent in one request complete together.
    """

    __slots__ = ("_group",)

    def __init__(self, group: Completion) -> None:
        self._group = group

    def done(self) -> bool:
        """Returns whether the outcome is known."""
        return self._group.ended

    def result(self) -> None:
        """Returns if the acknowledgement is durable. Raises its error, or asyncio.InvalidStateError while pending."""
        if not self._group.ended:
            raise asyncio.InvalidStateError(
                "the acknowledgement is not confirmed yet: await it before you call result()"
            )
        if self._group.error is not None:
            raise self._group.error.again()

    def add_done_callback(self, callback: Callable[[Acknowledgement], object]) -> None:
        """Calls `callback` with this object, from the event loop, soon after the outcome is known."""
        self._group.listen(partial(_call_soon, asyncio.get_running_loop(), get_ident(), callback, self))

    def __await__(self) -> Generator[object]:
        yield from wait_for_end(self._group)
        self.result()

    def __repr__(self) -> str:
        return f"<Acknowledgement {'done' if self.done() else 'pending'}>"
