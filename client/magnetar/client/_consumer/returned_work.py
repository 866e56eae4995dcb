"""Finds the futures in a collection that a handler returns, such as `[pool.submit(mail, to) for to in users]`.

A collection that also holds other values may be the application's state, with futures that have nothing to do with the
message. It is a mere value, and the search ends at the first such item.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator
from concurrent.futures import Future
from inspect import iscoroutine
from itertools import islice

from magnetar.client._producer.receipts import Receipt

DEPTH_MAX = 100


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
