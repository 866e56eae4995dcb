"""A cache of topic records, kept current by a watch. The absence of a topic is never cached."""

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from magnetar.catalog.errors import topic_being_deleted, topic_being_merged, topic_being_restored, topic_not_found
from magnetar.metadata.cluster.linearizable import compare_with_present
from magnetar.metadata.model.codec import decode_topic
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import TopicRecord
from magnetar.metadata.model.undo import is_merging
from magnetar.metadata.outage import LastKnownRecords, read_or_recall
from magnetar.metadata.store import Compare, MetadataStore, absent, unchanged
from magnetar.runtime.shielding import shield
from magnetar.runtime.tasks import TaskSet

CACHED_TOPICS_MAX = 100_000

CAS_ATTEMPTS = 16
"""Maximum number of compare-and-set attempts when other brokers keep changing the record."""


@dataclass(frozen=True, slots=True)
class StoredTopic:
    record: TopicRecord
    mod_revision: int


class _Read:
    """A read of a record in progress.

    `outdated` is true if the watch has seen the record change since the read began.
    """

    outdated = False


class TopicCache:
    """Caches topic records. The watch reports its events by calling `changed` and `missed_changes`."""

    def __init__(
        self, store: MetadataStore, keyspace: Keyspace, last_known: LastKnownRecords, has_session: Callable[[], bool]
    ) -> None:
        self._last_known = last_known
        self._has_session = has_session
        self._store = store
        self._keyspace = keyspace
        self._topics: OrderedDict[str, StoredTopic] = OrderedDict()
        self._reads: dict[str, set[_Read]] = {}
        self._tasks = TaskSet()

    async def get(self, topic: str) -> StoredTopic | None:
        """Returns the record, which lags the store by no more than the watch does, or None if there is no such
        topic.

        While the store is unavailable, returns the last known record of a usable topic or raises MetadataUnavailable.
        """
        stored = self._topics.get(topic)
        # Do not trust a cached record that says "restoring". The watch may lag, and a topic must be usable as soon as
        # `magnetar tier restore` has returned.
        if stored is None or stored.record.restoring or (stored.record.deleting and not self._has_session()):
            read, recall = partial(self._fill, topic), partial(self._recall, topic)
            return await read_or_recall(read, recall, has_session=self._has_session())
        self._topics.move_to_end(topic)
        return stored

    def _fill(self, topic: str) -> asyncio.Future[StoredTopic | None]:
        """Starts a read that continues if its caller stops waiting, until the store responds or times out.

        Otherwise a slow store would never fill the cache, and every request would wait for it again.
        """
        task = self._tasks.spawn(self.read(topic))
        task.add_done_callback(lambda done: done.cancelled() or done.exception())  # The caller may be gone.
        return shield(task)

    def _recall(self, topic: str) -> StoredTopic | None:
        if (found := self._last_known.recall(self._keyspace.topic(topic))) is None:
            return None
        record = decode_topic(found.value)
        return None if record.deleting or record.restoring else StoredTopic(record, found.mod_revision)

    def known(self, topic: str) -> StoredTopic | None:
        """Returns the cached record, or None if the topic is not cached."""
        return self._topics.get(topic)

    async def read(self, topic: str) -> StoredTopic | None:
        """Reads the record from the store.

        The result is not cached if the watch saw a change during the read, because the result may predate that change.
        """
        read = _Read()
        reads = self._reads.setdefault(topic, set())
        reads.add(read)
        try:
            found = await self._store.get(self._keyspace.topic(topic))
        finally:
            reads.discard(read)
            if not reads:
                self._reads.pop(topic, None)
        if found is None:
            self.forget(topic)
            return None
        stored, known = StoredTopic(decode_topic(found.value), found.mod_revision), self._topics.get(topic)
        if known is not None and known.mod_revision > stored.mod_revision:
            return known  # The read returned an older record than the cache has.
        if not read.outdated:
            self._topics[topic] = stored
            self._topics.move_to_end(topic)
            if len(self._topics) > CACHED_TOPICS_MAX:
                self._topics.popitem(last=False)
        return stored

    async def read_usable(self, topic: str) -> StoredTopic:
        """Like `read`, but raises RpcError(TOPIC_NOT_FOUND) if the topic does not exist, or is being deleted or
        restored.
        """
        return usable(topic, await self.read(topic))

    def is_unchanged(self, stored: StoredTopic) -> Compare:
        """Returns a transaction condition that holds only while the topic still has this record."""
        return unchanged(self._keyspace.topic(stored.record.topic), stored.mod_revision)

    async def is_current(self, stored: StoredTopic) -> bool:
        """Returns whether the topic still has this record. Unlike a read, the result is never stale."""
        return (await compare_with_present(self._store, self._keyspace, self.is_unchanged(stored))).succeeded

    async def is_absent(self, topic: str) -> bool:
        """Returns whether the topic has no record. Unlike a read, the result is never stale."""
        return (await compare_with_present(self._store, self._keyspace, absent(self._keyspace.topic(topic)))).succeeded

    def forget(self, topic: str) -> None:
        self._topics.pop(topic, None)

    def changed(self, topic: str, record: TopicRecord | None, revision: int) -> None:
        """Applies a change seen by the watch.

        A `record` of None means that the topic was deleted. Uncached topics are not added.
        """
        for read in self._reads.get(topic, ()):
            read.outdated = True
        cached = self._topics.get(topic)
        if cached is None or cached.mod_revision >= revision:
            return
        if record is None:
            self.forget(topic)
        else:
            self._topics[topic] = StoredTopic(record, revision)

    def missed_changes(self) -> None:
        """Invalidates the cache and all reads in progress, because the watch may have missed changes."""
        self._topics.clear()
        for reads in self._reads.values():
            for read in reads:
                read.outdated = True


def usable(topic: str, stored: StoredTopic | None) -> StoredTopic:
    """Returns `stored`, or raises RpcError(TOPIC_NOT_FOUND) if the topic does not exist, or is being deleted or
    restored. During a restore that keeps the topic's messages, the reason is UNAVAILABLE.
    """
    if stored is None:
        raise topic_not_found(topic)
    if is_merging(stored.record):
        raise topic_being_merged(topic)
    if stored.record.deleting:
        raise topic_being_deleted(topic)
    if stored.record.restoring:
        raise topic_being_restored(topic)
    return stored
