"""Lists and opens the topics in an object store."""

import os
from collections import Counter
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING

from magnetar.archive._blocking import store_requests
from magnetar.client._tooling.admin import checked_number, location_of
from magnetar.client._tooling.values import full_topic
from magnetar.client.errors import InvalidArgument
from magnetar.client.message import from_microseconds, to_microseconds
from magnetar.runtime.bounded import bounded_map
from magnetar.runtime.extras import install_command
from magnetar.tier.discovery import DescribedTopic, described, find_folder, retained_shards, topic_folders
from magnetar.tier.location import open_store
from magnetar.tier.names import NameKind, TopicFolder, parse_name
from magnetar.tier.store import BrowsableStore, ObjectStore
from magnetar.tier.survey import ShardObjects, Span

if TYPE_CHECKING:
    import pyarrow


@dataclass(frozen=True, slots=True)
class TopicSummary:
    """What an object store has of one topic. The counts include trimmed objects that are not deleted yet.

    Attributes:
        topic: The full name.
        id: The topic's creation time in microseconds, which distinguishes topics that have had the same name.
        store_id: Identifies the cluster that wrote the topic.
        shards: The number of shards with objects.
        objects: The number of objects with messages.
        size_bytes: The size of these objects.
        last_upload: When the newest of them was stored, or None if there is none.
        descriptions: The numbers of the stored descriptions of the topic's layout and schemas, oldest first.
        deleted: Whether the cluster has marked all objects for deletion.
    """

    topic: str
    id: int
    store_id: str
    shards: int
    objects: int
    size_bytes: int
    last_upload: datetime | None
    descriptions: tuple[int, ...]
    deleted: bool


class ArchivedTopic:
    """The messages that a topic's archive retained when `open_topic` was called.

    They can include messages that retention or Kafka's DeleteRecords has dropped, because an object is deleted only
    when all its messages are dropped. A topic that is restored from the archive gets those messages too.

    Attributes:
        topic: The full name.
        id: See `TopicSummary`.
        messages: The number of messages, including any whose loss an operator has accepted.
    """

    def __init__(self, topic: DescribedTopic, shards: list[tuple[ShardObjects, Span]]) -> None:
        self._description = topic.description
        self._shards = shards
        self.topic = topic.folder.topic
        self.id = topic.folder.created_us
        self.messages = sum(span.messages for _, span in shards)

    def __repr__(self) -> str:
        return f"<ArchivedTopic {self.topic} with {self.messages} messages>"

    def to_arrow(
        self, *, since: datetime | str | None = None, until: datetime | str | None = None, values: bool = False
    ) -> "pyarrow.RecordBatchReader":
        """Returns a reader that downloads and verifies the messages as it is consumed.

        The columns are those of `MessageBatch.to_arrow`. Shards are read one after another, with ancestors first, so
        the messages of each key are in order.

        `value` has the fields of all schema versions, with the types of pipelines, and is null for a tombstone. In
        `properties`, the bytes of a Kafka header that are not UTF-8 appear as U+FFFD, although the archive keeps them.

        Args:
            since: Omits the messages that were published before this time.
            until: Omits the messages that were published at or after this time.
            values: Adds the struct column `value`, decoded with the topic's archived schemas. This needs the extras
                `pipelines` and `schemas`.

        Raises:
            InvalidArgument: A time is invalid, a library is missing, or `values` is set for a topic without a schema.
            ArchiveDamaged: Raised by the reader if an object is missing or damaged.
            SchemaMismatch: Raised by the reader if a payload cannot be decoded into `value`.
            RetriableError: Raised by the reader if the store does not respond.
        """
        times = range(
            -(1 << 63) if since is None else to_microseconds(since),
            1 << 63 if until is None else to_microseconds(until),
        )
        try:
            from magnetar.archive._batches import record_batches

            if values:
                from magnetar.archive._values import ValueColumn
        except ImportError as error:
            command = install_command("archive,pipelines,schemas" if values else "archive")
            raise InvalidArgument(f"reading an archive needs {error.name}: run {command}") from None
        return record_batches(self._shards, times, ValueColumn(self._description) if values else None)


def open_topic(
    url: str | os.PathLike[str],
    topic: str,
    *,
    id: int | None = None,
    description: int | None = None,
    region: str = "",
    endpoint: str = "",
    allow_http: bool = False,
) -> ArchivedTopic:
    """Opens a topic in an object store for reading.

    Args:
        url: The URL that was given to `magnetar tier set`, or the path of a folder.
        topic: The topic's name.
        id: Selects the topic if several have had this name. `list_topics` returns the ids.
        description: An archive holds numbered snapshots of the topic's metadata, called descriptions. This selects one
            by its number. The default is the newest.
        region: The bucket's region.
        endpoint: The URL of a compatible service.
        allow_http: Allows an endpoint without TLS.

    Returns:
        The messages that are archived now. Open the topic again to see later uploads.

    Raises:
        TopicNotFound: The store has no such topic or description.
        InvalidArgument: An argument is invalid, or several topics match.
        ArchiveDamaged: The description is damaged.
        RetriableError: The store does not respond or denies access.
    """
    name, id, description = full_topic(topic), checked_number("id", id), checked_number("description", description)
    with store_requests() as portal:
        store = open_store(location_of(url, region, endpoint, allow_http))
        found = portal.run(described(store, portal.run(find_folder(store, name, id)), description))
        return ArchivedTopic(found, portal.run(retained_shards(store, found)))


def list_topics(
    url: str | os.PathLike[str], *, region: str = "", endpoint: str = "", allow_http: bool = False
) -> list[TopicSummary]:
    """Returns the topics of all clusters in an object store, sorted by name and id. See `open_topic` for the arguments.

    Raises:
        InvalidArgument: The location is invalid.
        RetriableError: The store does not respond or denies access.
    """
    with store_requests() as portal:
        return portal.run(_summaries(open_store(location_of(url, region, endpoint, allow_http))))


async def _summaries(store: BrowsableStore) -> list[TopicSummary]:
    found = await bounded_map(partial(_summary, store), [folder async for folder in topic_folders(store)])
    return sorted(found, key=lambda summary: (summary.topic, summary.id))


async def _summary(store: ObjectStore, folder: TopicFolder) -> TopicSummary:
    objects, deleted, descriptions = Counter[int](), set[int](), set[int]()
    counted = set[tuple[int, int]]()
    size_bytes = uploaded_us = 0
    async for found in store.list(folder.prefix):
        if (name := parse_name(found.name)) is None:
            continue
        if name.kind is NameKind.OBJECT and (name.shard_id, name.number) not in counted:
            counted.add((name.shard_id, name.number))
            objects[name.shard_id] += 1
            size_bytes, uploaded_us = size_bytes + found.size_bytes, max(uploaded_us, found.created_us)
        elif name.kind is NameKind.DESCRIPTION:
            descriptions.add(name.number)
        elif name.kind is NameKind.DELETED:
            deleted.add(name.shard_id)
    return TopicSummary(
        topic=folder.topic,
        id=folder.created_us,
        store_id=folder.store_id,
        shards=len(objects),
        objects=objects.total(),
        size_bytes=size_bytes,
        last_upload=from_microseconds(uploaded_us) if objects else None,
        descriptions=tuple(sorted(descriptions)),
        deleted=bool(deleted) and deleted >= objects.keys(),
    )
