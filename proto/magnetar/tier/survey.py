"""Determines from the store alone which messages a shard's archive retains, and reads them in order.

A listing may include objects that were trimmed but not yet deleted. Two sources give the offset at which the log
starts: the trim markers in the store (see `names.py`), and the field `log_start` in the newest object's header. The
retained messages begin at the higher of these offsets. An object that is missing below that offset was trimmed, and one
that is missing above it is a *gap*. If the newest objects are missing, this module cannot tell. Only the shard's
metadata record shows that they should exist.
"""

import asyncio
from array import array
from bisect import bisect_left
from collections.abc import AsyncIterator, Callable
from typing import NamedTuple, Self

from magnetar.tier.names import NameKind, TopicFolder, parse_name
from magnetar.tier.objects import HEAD_BYTES_MAX, ArchivedEntry, DamagedObject, ObjectHead, decode_blocks, decode_head
from magnetar.tier.store import ObjectMissing, ObjectStore
from magnetar.v1.tier_pb2 import ArchiveHeader

READ_BLOCKS = 16
"""The number of blocks in one read, which is about 4 MiB."""


class Span(NamedTuple):
    """The objects `first` to `next - 1`, and the half-open range of their offsets."""

    first: int
    next: int
    start_offset: int
    end_offset: int

    @classmethod
    def of(cls, header: ArchiveHeader) -> Span:
        return cls(header.number, header.number + 1, header.first_offset, header.end_offset)

    @property
    def messages(self) -> int:
        return max(0, self.end_offset - self.start_offset)


class Gap(NamedTuple):
    """Consecutive objects that are missing or have a damaged header, and the headers on either side of them."""

    span: Span
    before: ArchiveHeader | None
    after: ArchiveHeader | None

    @property
    def reason(self) -> str:
        match self.span.next - self.span.first:
            case 0:
                return "the object does not begin where the previous object ends"
            case 1:
                return "the object is missing or has a damaged header"
            case count:
                return f"the object and the next {count - 1} are missing or have damaged headers"


class ShardObjects:
    """The objects of one shard at the time of a listing. All methods can raise StoreUnavailable.

    Attributes:
        numbers: The numbers of the listed objects, in ascending order.
        trimmed_below: The object number and the offset of the highest marker.
        is_deleted: Whether a marker says that the shard was deleted.
    """

    def __init__(self, store: ObjectStore, folder: TopicFolder, shard_id: int) -> None:
        self.store, self.folder, self.shard_id = store, folder, shard_id
        self.numbers = array("Q")
        self.trimmed_below = 0, 0
        self.is_deleted = False

    @classmethod
    async def listed(cls, store: ObjectStore, folder: TopicFolder, shard_id: int) -> Self:
        shard = cls(store, folder, shard_id)
        async for found in store.list(folder.shard_prefix(shard_id)):
            if (name := parse_name(found.name)) is None:
                continue
            if name.kind is NameKind.OBJECT:
                shard.numbers.append(name.number)
            elif name.kind is NameKind.BELOW:
                shard.trimmed_below = max(shard.trimmed_below, (name.number, name.offset))
            elif name.kind is NameKind.DELETED:
                shard.is_deleted = True
        shard.numbers = array("Q", sorted(set(shard.numbers)))
        return shard

    def name(self, number: int) -> str:
        return self.folder.object(self.shard_id, number)

    def between(self, first: int, end: int = 1 << 64) -> array[int]:
        """Returns the listed numbers in a half-open range."""
        return self.numbers[bisect_left(self.numbers, first) : bisect_left(self.numbers, end)]

    async def head(self, number: int) -> ObjectHead | None:
        """Returns an object's header, or None if the object is missing or its header is damaged or misplaced."""
        for _ in range(2):  # The bytes may have been damaged in transit.
            try:
                head = decode_head(await self.store.read(self.name(number), 0, HEAD_BYTES_MAX))
            except ObjectMissing:
                break
            except DamagedObject:
                continue
            place = head.header.topic, head.header.shard_id, head.header.number
            return head if place == (self.folder.topic, self.shard_id, number) else None
        return None

    async def first_readable(self, numbers: array[int]) -> ArchiveHeader | None:
        for number in numbers:
            if head := await self.head(number):
                return head.header
        return None

    async def last_where(self, first: int, holds: Callable[[ArchiveHeader], bool]) -> ArchiveHeader | None:
        """Returns the last readable header that meets a condition, by binary search.

        If a header meets the condition, all earlier headers must meet it too.
        """
        numbers, found = self.between(first), None
        while numbers:
            middle = len(numbers) // 2
            header = await self.first_readable(numbers[middle:])
            if header is not None and holds(header):
                numbers, found = numbers[bisect_left(numbers, header.number + 1) :], header
            else:
                numbers = numbers[:middle]
        return found

    async def retained(self, first: int = 0, start_offset: int = 0) -> Span:
        """Returns the objects that are not known to be trimmed.

        The result starts no earlier than object `first` and offset `start_offset`. Its offsets end with the last
        readable header, whereas its object numbers include any damaged objects after that header.
        """
        first, start = max(first, self.trimmed_below[0]), max(start_offset, self.trimmed_below[1])
        numbers = self.between(first)
        end = numbers[-1] + 1 if numbers else first
        last = await self.first_readable(numbers[::-1])
        if last is None:
            return Span(first, end, start, start)
        start = max(start, last.log_start)
        oldest = await self.first_readable(numbers)
        if oldest is not None and oldest.end_offset <= start:
            trimmed = await self.last_where(first, lambda header: header.end_offset <= start) or oldest
            first = trimmed.number + 1
            oldest = await self.first_readable(self.between(first))
        if oldest is None:
            return Span(first, end, start, start)
        # An unused object number does not always mean a missing object. Every object has at least one message, so no
        # more objects can be missing before the oldest one than there are offsets between `start` and that object.
        start = min(start, oldest.first_offset)
        return Span(max(first, oldest.number - (oldest.first_offset - start)), end, start, last.end_offset)

    async def walk(self, span: Span) -> AsyncIterator[ObjectHead | Gap]:
        """Yields the headers of these objects in order, and a Gap wherever numbers or offsets do not continue."""
        number, offset, before = span.first, span.start_offset, None
        for listed in self.between(span.first, span.next):
            if (head := await self.head(listed)) is None:
                continue
            if (listed, head.header.first_offset) != (number, offset):
                yield Gap(Span(number, listed, offset, head.header.first_offset), before, head.header)
            yield head
            number, offset, before = listed + 1, head.header.end_offset, head.header
        if (number, offset) != (span.next, span.end_offset):
            yield Gap(Span(number, span.next, offset, span.end_offset), before, None)

    async def blocks(self, head: ObjectHead, first: int, end: int) -> list[ArchivedEntry]:
        """Returns the verified entries of a half-open range of blocks. Raises DamagedObject."""
        try:
            return await self._blocks(head, first, end)
        except DamagedObject:
            return await self._blocks(head, first, end)  # The bytes may have been damaged in transit.

    async def _blocks(self, head: ObjectHead, first: int, end: int) -> list[ArchivedEntry]:
        start, length = head.byte_range(first, end)
        try:
            data = memoryview(await self.store.read(self.name(head.header.number), start, length))
        except ObjectMissing:
            raise DamagedObject("the object is missing") from None
        entries: list[ArchivedEntry] = []
        for block in range(first, min(end, len(head.header.index))):
            position, size = head.byte_range(block, block + 1)
            entries += decode_blocks(head, data[position - start :][:size], block, block + 1)
            await asyncio.sleep(0)
        return entries

    async def entries(self, head: ObjectHead, first_block: int = 0) -> AsyncIterator[list[ArchivedEntry]]:
        """Yields an object's verified entries, one read at a time. Raises DamagedObject."""
        for block in range(first_block, len(head.header.index), READ_BLOCKS):
            yield await self.blocks(head, block, block + READ_BLOCKS)

    async def damage(self, head: ObjectHead) -> str:
        """Reads a whole object, and returns why it is damaged, or "" if it is intact."""
        try:
            async for _ in self.entries(head):
                pass
        except DamagedObject as error:
            return str(error)
        return ""

    async def has_intact(self, first: int, offset: int, end_offset: int) -> bool:
        """Returns whether the objects from number `first` on hold all of these offsets without damage."""
        header = await self.last_where(first, lambda one: one.first_offset <= offset)
        for number in self.between(first if header is None else header.number):
            head = await self.head(number)
            if head is None or head.header.first_offset > offset or await self.damage(head):
                return False
            if (offset := head.header.end_offset) >= end_offset:
                return True
        return False
