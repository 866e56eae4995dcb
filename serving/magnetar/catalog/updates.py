"""Updates one record in the metadata store by compare-and-set.

A read may be stale, so nothing is concluded from it alone. The store also confirms that there is nothing to change,
and that a change was refused because of the current record.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from inspect import isawaitable
from typing import TypeVar, cast

from magnetar.catalog.errors import too_many_changes, topic_not_found
from magnetar.catalog.topic_cache import CAS_ATTEMPTS, StoredTopic, usable
from magnetar.metadata.cluster.linearizable import compare_with_present
from magnetar.metadata.model.codec import decode_topic, encode_topic
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import TopicRecord
from magnetar.metadata.store import Compare, Delete, MetadataStore, Put, unchanged
from magnetar.node.rpc import RpcError

T = TypeVar("T")
RecordChange = Callable[[T], T | Awaitable[T]]


@dataclass(frozen=True, slots=True)
class RecordUpdater[T, Missing]:
    """Updates the records of one kind.

    Attributes:
        kind: What errors call such a record.
        missing: The value that stands for a record that does not exist, such as None or an empty policy.
    """

    store: MetadataStore
    keyspace: Keyspace
    kind: str
    decode: Callable[[bytes], T]
    encode: Callable[[T], bytes]
    missing: Missing

    async def update(
        self,
        key: str,
        name: str,
        change: RecordChange[T | Missing],
        *,
        also: Sequence[Compare] = (),
        dry_run: bool = False,
    ) -> tuple[T | Missing, int]:
        """Applies `change` to the current record. The result is durable on return.

        Args:
            name: What errors call this record.
            change: Returns the new record, or `missing` to delete it, or raises RpcError to refuse. It may be called
                several times, and must not modify its argument.
            also: Further conditions that must hold.
            dry_run: Only reads, so the result may be stale.

        Returns:
            The new record and the revision of its last change, which is 0 if it was and remains missing.

        Raises:
            RpcError: `change` refused, or the record keeps changing.
            MetadataUnavailable: The change may or may not have been stored.
        """
        for _ in range(CAS_ATTEMPTS):
            found = await self.store.get(key)
            before = self.missing if found is None else self.decode(found.value)
            revision = 0 if found is None else found.mod_revision
            is_current = unchanged(key, revision)
            try:
                after: T | Missing = await result_of(change(before))
            except RpcError:
                if dry_run or await self._holds(is_current):
                    raise
                continue
            if dry_run or after == before:
                if dry_run or await self._holds(is_current, *also):
                    return after, revision
                continue
            write = Delete(key) if after == self.missing else Put(key, self.encode(cast("T", after)))
            result = await self.store.txn([is_current, *also], [write])
            if result.succeeded:
                return after, result.revision
        raise too_many_changes(self.kind, name)

    async def _holds(self, *conditions: Compare) -> bool:
        return (await compare_with_present(self.store, self.keyspace, *conditions)).succeeded


async def update_topic(
    store: MetadataStore, keyspace: Keyspace, topic: str, change: RecordChange[TopicRecord], *, only_usable: bool = True
) -> StoredTopic:
    """Updates the record of a topic as `RecordUpdater.update` does.

    Raises RpcError(TOPIC_NOT_FOUND) if the topic does not exist, or with `only_usable` is being deleted or restored.
    """

    async def existing(record: TopicRecord | None) -> TopicRecord:
        if record is None:
            raise topic_not_found(topic)
        if only_usable:
            usable(topic, StoredTopic(record, 0))
        return await result_of(change(record))

    updater = RecordUpdater(store, keyspace, "topic", decode_topic, encode_topic, None)
    record, revision = await updater.update(keyspace.topic(topic), topic, existing)
    assert record is not None
    return StoredTopic(record, revision)


async def result_of[T](value: T | Awaitable[T]) -> T:
    return cast("T", await value if isawaitable(value) else value)
