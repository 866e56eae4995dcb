"""Waits for the messages of one call, and reports a failure so that the caller knows what was stored."""

from collections import Counter
from collections.abc import Generator, Iterable
from typing import TypeAlias

from magnetar.client._producer.batching import Batch
from magnetar.client._producer.receipts import MessageIds, wait_for_end
from magnetar.client.errors import InvalidArgument, MagnetarError, MessageTooLarge, PartlyStored
from magnetar.client.message_id import MessageId

Span: TypeAlias = tuple[Batch, int, int]
"""The location of messages that were sent together: batch, first index and count."""

REFUSALS = (InvalidArgument, MessageTooLarge)
"""The errors that promise that nothing was stored."""


class SpansEnded:
    """An awaitable that waits for messages whose batches may be divided in the meantime.

    It returns their first error. The caller raises that error, so the producer does not report it again for these
    messages. It may still report the error for other messages of their batches.

    Args:
        spans: The messages. Each span is removed from this list when the wait for it begins.
    """

    __slots__ = ("_spans",)

    def __init__(self, spans: list[Span]) -> None:
        self._spans = spans

    def __await__(self) -> Generator[object, None, MagnetarError | None]:
        spans, failure = self._spans, None
        spans.reverse()
        while spans:
            batch, _, count = span = spans.pop()
            if batch.ended:
                batch.listened += count
            elif batch.moved is None:
                yield from wait_for_end(batch, count)
            if batch.moved is None:
                failure = failure or batch.error
            else:
                spans += reversed(_undivided(span))
        return failure


def _undivided(span: Span) -> list[Span]:
    """Returns where the messages of a span are now. They are consecutive in each part of a divided batch."""
    batch, first, count = span
    if batch.moved is None:
        return [span]
    places: dict[Batch, list[int]] = {}
    for part, index in batch.moved[first : first + count]:
        places.setdefault(part, []).append(index)
    return [one for part, indices in places.items() for one in _undivided((part, indices[0], len(indices)))]


def unawaited_in(calls: Iterable[list[Span]]) -> Counter[Batch]:
    """Returns how many messages of each batch these calls will await."""
    counts = Counter[Batch]()
    for spans in calls:
        for span in spans:
            for batch, _, count in _undivided(span):
                counts[batch] += count
    return counts


def failure_of_call(first: MagnetarError, ids: MessageIds, count: int, *, is_numbered: bool) -> MagnetarError:
    """Returns the error of a call with `count` messages, of which those in `ids` were sent and have ended."""
    unsent = count - len(ids)
    errors = [_error_of(ids, index) for index in range(len(ids))] + [first] * unsent
    return failure_among(first, ids.confirmed() + [None] * unsent, errors, is_numbered=is_numbered)


def failure_among(
    first: MagnetarError, ids: list[MessageId | None], errors: list[MagnetarError | None], *, is_numbered: bool
) -> MagnetarError:
    """Returns the error of a call, given the id or the error of each of its messages."""
    count, refused = len(errors), [error for error in errors if isinstance(error, REFUSALS)]
    failure = first.again()
    if 0 < len(refused) < count:
        # A corrected key may belong to a shard that has stored higher numbers, and would discard the message.
        numbers = ", numbered after the last confirmed one" if is_numbered else ""
        failure = PartlyStored(
            f"{len(refused)} of {count} messages were refused, and {errors.count(None)} were confirmed: correct the "
            f"refused messages and send them without the confirmed ones{numbers} (cause=`{refused[0]}`)"
        )
    failure.ids, failure.errors = ids, errors
    return failure


def _error_of(ids: MessageIds, index: int) -> MagnetarError | None:
    receipt = ids.receipt(index)
    return _undivided((receipt._batch, receipt._index, 1))[0][0].error
