"""Finds the topics that match a subscription, without querying the metadata store for each heartbeat.

The namespace's topics are listed when the first member needs them, and are then kept current by the broker's watch.
Each pattern is compared with each topic name only once.
"""

import asyncio
import time
from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field

from magnetar.catalog.internal_topics import KAFKA_GROUPS, OFFSETS_VIEW
from magnetar.catalog.partitions import partition_shards
from magnetar.catalog.topics import TopicCatalog
from magnetar.kafka.groups.incremental.patterns import compile_pattern
from magnetar.kafka.groups.incremental.records import Subscription, Topic
from magnetar.kafka.partitions.topic_ids import TopicIds
from magnetar.kafka.protocol.slices import in_slices
from magnetar.metadata.model.records import TopicPurpose, TopicRecord
from magnetar.metadata.store import MetadataError

LOOKUP_S = 1.0
"""How long a heartbeat waits for the topics to be listed, and then for its pattern to be matched.

The next heartbeat continues any unfinished work.
"""

SLICE_S = 0.002
"""How long names are matched before other requests get their turn."""

PATTERNS_MAX = 1_000
"""The maximum number of patterns whose matches are cached."""

DELETED_NAMES_MAX = 10_000
"""The number of deleted topics after which their names are dropped, and all patterns are matched again."""


@dataclass(slots=True)
class _Matches:
    """The names that match a pattern, among the first `checked` of `candidates`."""

    candidates: list[str]
    checked: int = 0
    names: list[str] = field(default_factory=list)


class TopicIndex:
    """The topics of the namespace that Kafka clients see, by name."""

    def __init__(self, topics: TopicCatalog, ids: TopicIds, namespace: str) -> None:
        self._catalog = topics
        self._ids = ids
        self._prefix = f"{namespace}/"
        self._records: dict[str, TopicRecord] | None = None
        """The topics, or None until they have been listed."""
        self._described: dict[str, tuple[bytes, Topic]] = {}
        self._names: list[str] = []
        """The names in the order in which they appeared, including those of deleted topics."""
        self._matches: OrderedDict[str, _Matches] = OrderedDict()
        self._listing: asyncio.Task[None] | None = None
        self._changes: dict[str, TopicRecord | None] | None = None
        """The changes that the watch has reported during the listing, or None if no listing is in progress."""
        topics.on_stored.append(self._changed)
        topics.on_gap.append(self.reset)

    async def find(self, subscription: Subscription, may_consume: Callable[[str], bool]) -> dict[bytes, Topic] | None:
        """Returns the subscription's topics by topic id, or None if they are not known yet. Raises InvalidPattern.

        Topics that match the pattern are left out unless `may_consume` returns true for their full name.
        """
        if self._records is None:
            if self._listing is None or self._listing.done():
                self._listing = asyncio.create_task(self._list(), name="list the topics for consumer groups")
            await asyncio.wait({self._listing}, timeout=LOOKUP_S)
        records = self._records
        matched = await self._matching(subscription.pattern) if subscription.pattern else []
        if records is None or matched is None:
            return None
        view = await self._catalog.get(KAFKA_GROUPS) if OFFSETS_VIEW in subscription.names else None
        found = {}
        async for name in in_slices({*subscription.names, *matched}):
            if (record := records.get(name, view if name == OFFSETS_VIEW else None)) is None:
                continue
            if name in subscription.names or (not record.hidden_from_patterns and may_consume(record.topic)):
                if name not in self._described:  # `id_of` does not suspend, because the listing got the cluster id.
                    self._described[name] = await self._ids.id_of(record), Topic(name, len(partition_shards(record)))
                topic_id, topic = self._described[name]
                found[topic_id] = topic
        return found if records is self._records else None

    async def _matching(self, pattern: str) -> list[str] | None:
        matches, is_match = self._matches.get(pattern), None
        if matches is None:
            is_match = compile_pattern(pattern)
            matches = self._matches[pattern] = _Matches(self._names)
            if len(self._matches) > PATTERNS_MAX:
                self._matches.popitem(last=False)
        self._matches.move_to_end(pattern)
        due_s = time.monotonic() + LOOKUP_S
        while matches.checked < len(matches.candidates):
            if time.monotonic() > due_s:
                return None
            # The compiled pattern is not cached, because it can take megabytes.
            is_match = is_match or compile_pattern(pattern)
            _match_slice(matches, is_match)
            await asyncio.sleep(0)
        return matches.names

    async def _list(self) -> None:
        changes = self._changes = {}
        try:
            with suppress(MetadataError):  # The next heartbeat starts another listing.
                await self._ids.cluster_id()
                listed = {record.topic: record async for record, _ in self._catalog.beginning_with(self._prefix)}
                self._records = {}
                self._forget_names()
                for topic, record in (listed | changes).items():
                    self._changed(topic, record)
        finally:
            if self._changes is changes:
                self._changes = None

    def _changed(self, topic: str, record: TopicRecord | None, _created_revision: int = 0) -> None:
        if not topic.startswith(self._prefix):
            return
        if self._records is None:
            if self._changes is not None:
                self._changes[topic] = record
            return
        name = topic.removeprefix(self._prefix)
        self._described.pop(name, None)
        if record is None or record.is_hidden or record.purpose is TopicPurpose.SCHEDULE:
            self._records.pop(name, None)
            if len(self._names) > len(self._records) + DELETED_NAMES_MAX:
                self._forget_names()
            return
        if name not in self._records:
            self._names.append(name)
        self._records[name] = record

    def _forget_names(self) -> None:
        self._names = list(self._records or ())
        self._matches.clear()
        self._described.clear()

    def reset(self) -> None:
        """Forgets all topics and stops listing them, because the watch has missed changes or the broker is stopping."""
        if self._listing is not None:
            self._listing.cancel()
        self._listing = self._records = self._changes = None
        self._forget_names()


def _match_slice(matches: _Matches, is_match: Callable[[str], bool]) -> None:
    until_s = time.monotonic() + SLICE_S
    while matches.checked < len(matches.candidates):
        name = matches.candidates[matches.checked]
        matches.checked += 1
        if is_match(name):
            matches.names.append(name)
        if time.monotonic() > until_s:
            return
