"""Remembers the partitions that a connection fetches, so that a request costs work only for those that have changed.

A partition is either *due* or *parked*. A due partition is looked up, authorized and read for each request. It is
parked once a response finds its client at the end. A parked partition keeps that response, and becomes due again when
the client asks for something else, when its log grows, or when its shard is released. No event reports the remaining
changes, such as permissions and the start of the log, so `wake_outdated` looks for them once a second.

Due partitions are read in the order in which they were last served, so a full response starves none of them. The order
of the request would not do: librdkafka rotates it with each request, even if a rate limit has emptied the response.

Records are never delivered from a parked partition, so a delivery is always checked against the current state.
"""

import asyncio
from collections.abc import Callable, Iterator
from math import inf
from operator import attrgetter
from typing import TypeAlias

from magnetar.kafka.partitions.reader import PartitionRead
from magnetar.kafka.protocol.apis import ApiKey, Message
from magnetar.shard.shard import ServedShard
from magnetar.wire.kafka.codec import encoded_element

PARKED_MIN = 16
"""A client with fewer partitions has them all read for each request."""
CHECK_S = 1.0

TopicKey: TypeAlias = str | bytes
"""A topic as a request names it: by its name, or from version 13 of Fetch by its id."""


def key_of(topic: Message) -> TopicKey:
    key: TopicKey = topic.get("topic_id") or topic.get("topic", "")
    return key


class FetchedPartition:
    """One partition that a client fetches.

    Attributes:
        asked: The partition's fields in the last request that listed it.
        shard: The shard at which the partition was last parked.
        idle_response: The response with which it was parked.
        reported: The offsets in the last response. None before the first response, and after an error.
        turn: Rises whenever the partition gets records or an error, above that of all other partitions.
    """

    __slots__ = ("_woken", "asked", "idle_response", "is_parked", "key", "listed_in", "reported", "shard", "turn")

    def __init__(self, key: TopicKey, asked: Message, woken: Callable[[FetchedPartition], None]) -> None:
        self.key, self.asked, self._woken = key, asked, woken
        self.shard: ServedShard | None = None
        self.idle_response: Message | None = None
        self.reported: tuple[int, int, int] | None = None
        self.is_parked = False
        self.listed_in = 0
        self.turn = 0

    def park(self, shard: ServedShard, response: Message) -> None:
        self.shard, self.idle_response, self.is_parked = shard, response, True
        shard.log.on_end.append(self.wake)
        shard.on_released.append(self.wake)
        shard.readers += 1

    def unpark(self) -> None:
        if self.is_parked:
            assert self.shard is not None
            self.is_parked = False
            self.shard.log.on_end.remove(self.wake)
            self.shard.on_released.remove(self.wake)
            self.shard.readers -= 1

    def wake(self) -> None:
        if self.is_parked:
            self.unpark()
            self._woken(self)


class FetchedPartitions:
    """The partitions of one connection. `changed` is set when one of them becomes due."""

    def __init__(self, *, may_park: bool) -> None:
        self.size = 0
        self.changed = asyncio.Event()
        self._may_park = may_park
        self._topics: dict[TopicKey, dict[int, FetchedPartition]] = {}
        self._due: dict[FetchedPartition, None] = {}
        """The due partitions that the current request has not taken."""
        self._listings = self._turns = 0
        self._checked_s = -inf

    def __iter__(self) -> Iterator[FetchedPartition]:
        return (one for partitions in self._topics.values() for one in partitions.values())

    @property
    def has_due(self) -> bool:
        return bool(self._due)

    def replace(self, topics: list[Message]) -> list[tuple[TopicKey, list[FetchedPartition]]]:
        """Applies a request that lists all partitions, and returns them in its order.

        This loop runs for every partition of every request of a client that has no session.
        """
        number = self._listings = self._listings + 1
        listing, repeated, listed = [], 0, 0
        due = self._due = {}
        for topic in topics:
            key, row = key_of(topic), []
            known = self._topics.get(key, _NONE)
            for asked in topic["partitions"]:
                one = known.get(asked["partition"])
                if one is None or not one.is_parked or one.asked != asked or one.listed_in == number:
                    if one is None or one.listed_in != number:
                        one = self._set(key, asked)
                    else:  # A repeated partition gets a response of its own, and is then forgotten.
                        one, repeated = FetchedPartition(key, asked, self._woken), repeated + 1
                    known, due[one] = self._topics[key], None
                one.listed_in = number
                row.append(one)
            listing.append((key, row))
            listed += len(row)
        if self.size > listed - repeated:
            for one in [one for one in self if one.listed_in != number]:
                self._remove(one.key, one.asked["partition"])
        return listing

    def update(self, topics: list[Message], forgotten: list[Message]) -> None:
        """Applies an incremental request of a session."""
        for topic in topics:
            for asked in topic["partitions"]:
                self._due[self._set(key_of(topic), asked)] = None
        for topic in forgotten:
            for number in topic["partitions"]:
                self._remove(key_of(topic), number)

    def take_due(self) -> list[FetchedPartition]:
        """Returns the due partitions in reading order. Pass each of them to `settle` before the next request."""
        due, self._due = self._due, {}
        return sorted(due, key=_TURN)

    def settle(self, one: FetchedPartition, read: PartitionRead, version: int) -> tuple[Message, bool]:
        """Returns the response for a partition, and whether it has news for a session. Parks it if it is idle."""
        response, before = read.build_response(), one.reported
        one.reported = None if "error_code" in response else _offsets(response)
        if read.size_bytes or one.reported is None:
            one.turn = self._turns = self._turns + 1
        if self._topics.get(one.key, _NONE).get(read.number) is one:
            is_idle = read.is_idle_at(one.asked["fetch_offset"])
            if is_idle and read.shard is not None and self._may_park and self.size >= PARKED_MIN:
                response = encoded_element(ApiKey.FETCH, version, ("responses", "partitions"), response)
                one.park(read.shard, response)
            else:
                one.shard, self._due[one] = None, None
        return response, bool(read.size_bytes) or one.reported is None or one.reported != before

    def wake_outdated(self, is_current: Callable[[ServedShard], bool]) -> None:
        """Makes the parked partitions due whose response may be outdated. Does nothing more than once in CHECK_S."""
        now_s = asyncio.get_running_loop().time()
        if now_s < self._checked_s + CHECK_S:
            return
        self._checked_s = now_s
        for one in self:
            shard, reported = one.shard, one.reported
            if shard is not None and reported and (shard.log.kept_from != reported[2] or not is_current(shard)):
                one.wake()

    def wake_all(self) -> None:
        for one in self:
            one.wake()

    def close(self) -> None:
        self.replace([])

    def _set(self, key: TopicKey, asked: Message) -> FetchedPartition:
        partitions = self._topics.setdefault(key, {})
        if (one := partitions.get(asked["partition"])) is None:
            one = partitions[asked["partition"]] = FetchedPartition(key, asked, self._woken)
            self.size += 1
        one.unpark()
        one.asked = asked
        return one

    def _remove(self, key: TopicKey, number: int) -> None:
        if number in (partitions := self._topics.get(key, _NONE)):
            one = partitions.pop(number)
            one.unpark()
            self._due.pop(one, None)
            self.size -= 1
            if not partitions:
                del self._topics[key]

    def _woken(self, one: FetchedPartition) -> None:
        self._due[one] = None
        self.changed.set()


_NONE: dict[int, FetchedPartition] = {}
_TURN = attrgetter("turn")


def _offsets(response: Message) -> tuple[int, int, int]:
    return response["high_watermark"], response["last_stable_offset"], response["log_start_offset"]
