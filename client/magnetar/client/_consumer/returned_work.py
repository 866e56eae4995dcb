"""Finds the work that a handler returns, such as `[pool.submit(mail, to) for to in users]`.

The search covers the built-in collections, named tuples and dataclasses. It does not enter other objects, such as a
client of a database, whose tasks have nothing to do with the message.
"""

import asyncio
from collections.abc import Collection
from concurrent.futures import Future
from dataclasses import fields, is_dataclass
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
from typing import cast

from magnetar.client._producer.receipts import Receipt
from magnetar.client.message_id import MessageId

DEPTH_MAX = 100
OTHER_VALUES_MAX = 1000
"""The search ends after this many values that are not work, so that a large result costs little."""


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
    """Returns the work in a result. A dict may have it as its keys or its values."""
    search = _Search()
    search.enter(result, DEPTH_MAX)
    return search.work


class _Search:
    def __init__(self) -> None:
        self.work: list[object] = []
        self._others_left = OTHER_VALUES_MAX
        self._entered: set[int] = set()

    def enter(self, value: object, depth: int) -> None:
        if depth == 0 or id(value) in self._entered:
            return
        for items in _parts_of(value):
            self._entered.add(id(value))
            for item in list(items):  # Other threads may change the collection.
                found = len(self.work)
                if isinstance(item, Future | asyncio.Future | Receipt) or iscoroutine(item):
                    self.work.append(item)
                else:
                    self.enter(item, depth - 1)
                self._others_left -= len(self.work) == found
                if self._others_left <= 0:
                    break


def _parts_of(value: object) -> list[Collection[object]]:
    # The types must be exact, because a subclass may be lazy.
    if type(value) is dict:
        return [value.values(), value]
    if type(value) is list or type(value) is tuple or type(value) is set or type(value) is frozenset:
        return [value]
    if issubclass(type(value), tuple) and hasattr(type(value), "_fields"):
        return [cast(tuple[object, ...], value)]
    if is_dataclass(kind := type(value)):
        return [[getattr(value, one.name, None) for one in fields(kind)]]
    return []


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
