"""Finds the work that a handler returns, such as `[pool.submit(mail, to) for to in users]`.

A collection that also holds other values may be the application's state, with futures that have nothing to do with the
message. It is a mere value, and the search ends at the first such item.
"""

import asyncio
from collections.abc import Collection, Iterator
from concurrent.futures import Future
from inspect import (
    AGEN_CREATED,
    CORO_CREATED,
    GEN_CREATED,
    getasyncgenstate,
    getcoroutinestate,
    getgeneratorstate,
    isasyncgen,
    isawaitable,
    iscoroutine,
    isgenerator,
)
from itertools import islice

from magnetar.client._producer.receipts import Receipt
from magnetar.client.message_id import MessageId

DEPTH_MAX = 100


def is_plain_value(result: object) -> bool:
    """Returns whether a handler's result certainly has no bearing on the outcome of its message."""
    return type(result) is MessageId or not (
        isinstance(result, Future)
        or isawaitable(result)
        or isgenerator(result)
        or isasyncgen(result)
        or work_in(result)
    )


def work_in(result: object) -> list[object]:
    """Returns the work in nested collections that hold nothing else. A dict may have it as its keys or its values."""
    return _in_collection(result, DEPTH_MAX) or []


def _in_collection(value: object, depth: int) -> list[object] | None:
    """Returns None if the value is anything but a collection of work."""
    if depth == 0:
        return None
    # The types must be exact, because a subclass may be lazy.
    if type(value) is dict:
        keys, values = _in_items(value, depth), _in_items(value.values(), depth)
        return keys + (values or []) if keys else values
    if type(value) is list or type(value) is tuple or type(value) is set:
        return _in_items(value, depth)
    return None


def _in_items(items: Collection[object], depth: int) -> list[object] | None:
    work: list[object] = []
    for item in _copied_on_demand(items):
        if isinstance(item, Future | asyncio.Future | Receipt) or iscoroutine(item):
            work.append(item)
        elif (nested := _in_collection(item, depth - 1)) is None:
            return None
        else:
            work += nested
    return work


def _copied_on_demand(items: Collection[object]) -> Iterator[object]:
    """Yields from a copy, because other threads may change the collection. Most searches need only its first item."""
    try:
        first = list(islice(items, 1))
    except RuntimeError:  # Another thread has just changed the collection.
        first = []
    yield from first
    yield from list(items)[len(first) :]


def check_started(result: object) -> None:
    """Raises TypeError if a handler has returned its work instead of doing it, as a wrapped generator function does."""
    if iscoroutine(result) and getcoroutinestate(result) == CORO_CREATED:
        result.close()
        raise TypeError("the handler returned a coroutine whose code has not run: add `await`")
    if isgenerator(result) and getgeneratorstate(result) == GEN_CREATED:
        # Unlike a lambda, a function can do its work and then return a generator expression.
        is_work = result.__name__ != "<genexpr>" or result.__qualname__.endswith("<lambda>.<locals>.<genexpr>")
    else:
        is_work = isasyncgen(result) and getasyncgenstate(result) == AGEN_CREATED
    if is_work:
        raise TypeError("the handler returned a generator whose code has not run: iterate over it, or return None")
