"""Runs the searches that `search.py` plans. It uses readers, which leave no state in the cluster.

A search stops after SEARCH_S, MESSAGES_MAX messages or BYTES_MAX bytes, even if the user has already left its page. At
most SEARCHES_AT_ONCE searches run at a time. Further searches are rejected, because they would load the cluster as much
as consumers do.
"""

import asyncio
import json
import re
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Literal, TypeAlias

from magnetar.client import (
    LATEST,
    Client,
    MagnetarError,
    Message,
    MessageId,
    NotAuthorized,
    Reader,
    Schema,
    TopicDescription,
)
from magnetar.console.data.conditions import has_fields, has_properties
from magnetar.console.data.decoding import SHOWN_BYTES_MAX
from magnetar.console.data.filter import Filter
from magnetar.console.data.outages import readable
from magnetar.console.data.schema_decoding import registered_value
from magnetar.console.data.search import (
    DOWNLOADED_MAX,
    SHOWN_MAX,
    FoundMessage,
    Left,
    Range,
    Search,
    beginning,
    from_message,
    left_of,
    message_bytes,
    ranges,
)
from magnetar.text.message_json import described

SEARCH_S = 10.0
MESSAGES_MAX = 50_000
BYTES_MAX = 64 << 20
"""Limit on the bytes that a search reads plus the bytes that it keeps for a download."""
SHARDS_AT_ONCE = 8
DECODED_AT_ONCE = 16
WINDOW_BYTES_MAX = 16 << 20
"""The size limit of a window (a range of offsets).

If a window turns out to be larger, a smaller one is read instead.
"""


Start: TypeAlias = Literal["latest", "earliest"] | datetime | MessageId


class TooBusy(Exception):
    """SEARCHES_AT_ONCE searches are already running."""


class _TooLarge(Exception):
    """The messages of a window have more bytes than expected."""


@dataclass(frozen=True, slots=True)
class Result:
    """The outcome of a search.

    Attributes:
        problem: Why the search stopped before reaching the end or finding enough matches.
        has_undecoded: Whether it left out a message because it could not read the message's fields.
    """

    search: Search
    problem: str = ""
    has_undecoded: bool = False


@dataclass(slots=True)
class _Budget:
    messages: int
    bytes: int
    has_undecoded: bool = False


class Searches:
    def __init__(self, client: Client, slots: asyncio.Semaphore) -> None:
        """`slots` is shared by all users and allows SEARCHES_AT_ONCE concurrent searches."""
        self._client = client
        self._slots = slots

    async def run(
        self,
        topic: TopicDescription,
        start: Start,
        rest: str,
        filter: Filter,
        shard: int | None = None,
        *,
        until: datetime | None = None,
        is_download: bool = False,
    ) -> Result:
        """Searches a topic.

        Args:
            start: `latest` to search backwards, or `earliest`, a time or a message id to search forwards.
            rest: Where an earlier search stopped.
            shard: The only shard to search.
            until: Leaves out the messages that were published at this time or later.
            is_download: Whether to find up to DOWNLOADED_MAX messages, with their download lines.

        Raises:
            TooBusy: Too many searches are running.
            ValueError: The topic has no such position.
            TimeoutError: The cluster did not respond in time.
            MagnetarError: The cluster returned an error.
        """
        ends = asyncio.get_running_loop().time() + SEARCH_S
        whole = ranges(topic, filter.exact_key, shard)
        is_backward = start == "latest"
        async with self._slot():
            if until is not None:
                async with asyncio.timeout_at(ends):
                    later = await self._since(topic.topic, until, whole)
                whole = {id: Range(one.start, min(one.end, later[id].start)) for id, one in whole.items()}
            if rest:
                left = left_of(whole, rest, is_backward=is_backward)
                if not is_backward and not isinstance(start, MessageId):
                    # Shards that were created since the earlier search stopped have newer messages, so search them too.
                    left = {**whole, **left}
            elif isinstance(start, MessageId):
                left = from_message(whole, start)
            elif isinstance(start, datetime):
                async with asyncio.timeout_at(ends):
                    left = await self._since(topic.topic, start, whole)
            else:
                left = whole
            wanted = DOWNLOADED_MAX if is_download else SHOWN_MAX
            return await self._search(topic, Search(left, is_backward, wanted=wanted), filter, ends)

    async def one(self, topic: str, id: MessageId) -> Message | None:
        """Returns one message, or None if the topic no longer has it. Raises the same errors as `run`."""
        async with self._slot(), asyncio.timeout(SEARCH_S), self._reader(topic, id.shard, id.offset or 0, 1) as reader:
            async for message in reader:
                return message if message.id == id else None
        return None

    @asynccontextmanager
    async def _slot(self) -> AsyncIterator[None]:
        if self._slots.locked():
            raise TooBusy
        async with self._slots:
            yield

    async def _search(self, topic: TopicDescription, search: Search, filter: Filter, ends: float) -> Result:
        sizes = {one.shard: message_bytes(one) for one in topic.shards}
        budget, problem = _Budget(MESSAGES_MAX, BYTES_MAX), ""
        while not search.is_over and not problem:
            windows = search.windows(sizes.__getitem__, budget.messages, budget.bytes)
            try:
                async with asyncio.timeout_at(ends):
                    keep = _with_line if search.wanted > SHOWN_MAX else _found
                    found = await self._windows(topic.topic, windows, filter, budget, keep)
            except TimeoutError:
                problem = f"a search is limited to {SEARCH_S:g} s"
            except _TooLarge:
                search = search.smaller()
            except NotAuthorized:
                raise
            except MagnetarError as error:
                problem = readable(error)
            else:
                search = search.after(windows, found)
            if not problem and (budget.messages <= 0 or budget.bytes <= 0):
                problem = f"a search is limited to {MESSAGES_MAX:,} messages or {BYTES_MAX >> 20} MiB"
        return Result(search.shown(), "" if search.is_over else problem, budget.has_undecoded)

    async def _windows(
        self, topic: str, windows: Left, filter: Filter, budget: _Budget, keep: Callable[[Message], FoundMessage]
    ) -> list[FoundMessage]:
        slots = asyncio.Semaphore(SHARDS_AT_ONCE)

        async def read(shard: int, window: Range) -> list[FoundMessage]:
            async with slots:
                return await self._window(topic, shard, window, filter, budget, keep)

        return [one for found in await _all(read(*window) for window in windows.items()) for one in found]

    async def _window(
        self,
        topic: str,
        shard: int,
        window: Range,
        filter: Filter,
        budget: _Budget,
        keep: Callable[[Message], FoundMessage],
    ) -> list[FoundMessage]:
        found: list[FoundMessage] = []
        size_bytes = 0
        async with self._reader(topic, shard, window.start, window.messages) as reader:
            async for message in reader:
                offset = message.id.offset or 0
                if offset >= window.end:
                    break
                budget.messages -= 1
                budget.bytes -= len(message.payload)
                size_bytes += len(message.payload)
                if size_bytes > WINDOW_BYTES_MAX and window.messages > 1:
                    raise _TooLarge
                if await _matches(filter, message, budget):
                    found.append(keep(message))
                    budget.bytes -= len(found[-1].line)
                if offset == window.end - 1:
                    break
        return found

    async def _since(self, topic: str, time: datetime, whole: Left) -> Left:
        """Returns the ranges of the messages that were published at this time or later."""

        async def first(shard: int, end: int) -> Range:
            async with self._reader(topic, shard, time, 1) as reader:
                async for message in reader:
                    return Range(message.id.offset or 0, end)
            return Range(end, end)

        found = await _all(first(shard, one.end) for shard, one in whole.items())
        return dict(zip(whole, found, strict=True))

    def _reader(self, topic: str, shard: int, start: int | datetime, count: int) -> Reader:
        first = {shard: start} if isinstance(start, int) else start
        return self._client.reader(
            topic, start=first, stop=LATEST, shards=(shard,), prefetch=count, schema=Schema.any()
        )


async def _matches(filter: Filter, message: Message, budget: _Budget) -> bool:
    if not filter.has_key(message.key) or (
        filter.properties and not has_properties(filter.properties, message.properties)
    ):
        return False
    if not filter.contains and not filter.fields:
        return True
    if budget.messages % DECODED_AT_ONCE == 0 or len(message.payload) > SHOWN_BYTES_MAX:
        await asyncio.sleep(0)  # Decoding a whole window at once would delay other pages, and the time limit.
    value = registered_value(message)
    if message.deleted or not filter.has_text(message.payload, value):
        return False
    found = not filter.fields or has_fields(filter.fields, value or message.payload)
    budget.has_undecoded |= found is None
    return bool(found)


async def _all[T](work: Iterable[Coroutine[Any, Any, T]]) -> list[T]:
    """Runs coroutines concurrently and returns their results in order. The first failure cancels the others."""
    tasks = [asyncio.create_task(one) for one in work]
    try:
        return await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def _found(message: Message) -> FoundMessage:
    """Copies what a page needs from a message, because a Message keeps its whole batch in memory."""
    payload = message.payload
    return FoundMessage(
        message.id,
        message.publish_time,
        message.key,
        beginning(payload),
        len(payload),
        dict(message.properties),
        beginning(registered_value(message) or b""),
    )


_CELL_OF_A_FORMULA = re.compile(rb"(?<=[,;|])[=+@-]")


def _with_line(message: Message) -> FoundMessage:
    """Converts a message for a download, keeping only what the download needs because there may be many messages.

    A spreadsheet that opens the file treats a comma inside a string as the end of a cell, and would evaluate a formula
    that follows it. The first character of such a formula is therefore written as a JSON escape. Outside strings, every
    comma is followed by a space.
    """
    fields, value = described(message), registered_value(message)
    if value is not None:
        fields["value"] = json.loads(value, parse_constant=str)  # JSON has no NaN.
    line = _CELL_OF_A_FORMULA.sub(lambda found: b"\\u%04x" % ord(found[0]), json.dumps(fields).encode())
    return FoundMessage(message.id, message.publish_time, message.key, b"", len(message.payload), {}, line=line + b"\n")
