"""Enforces the limits on the number of topics, even if several brokers create topics at the same time.

1. The broker reads the record that contains the limit.
2. The broker counts the topics, in a listing that is no older than that record.
3. The transaction that creates the topic compares the record's revision and writes the record again, unchanged. The
   write changes the revision. If two brokers counted at the same time, the second transaction therefore fails, and its
   broker counts again.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

from magnetar.catalog.errors import operation_refused
from magnetar.catalog.internal_topics import is_internal
from magnetar.catalog.limit_records import LimitRecords, effective_limits, key_part, scopes_of
from magnetar.metadata import listing
from magnetar.metadata.model.codec import decode_topic
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.limits import PRINCIPAL, Scope, decode_limits
from magnetar.metadata.model.records import TopicPurpose, TopicRecord
from magnetar.metadata.store import Compare, Delete, MetadataStore, Operation, Put, unchanged
from magnetar.node.authorization import Caller


@dataclass(slots=True)
class Admission:
    """The comparisons and writes that enforce the topic limits in the transaction that creates a topic.

    Both are empty if no limit applies.
    """

    compares: list[Compare] = field(default_factory=list)
    operations: list[Operation] = field(default_factory=list)
    created_by: str = ""


class TopicLimits:
    """Decides whether a caller may create another topic."""

    def __init__(self, store: MetadataStore, keyspace: Keyspace, records: LimitRecords) -> None:
        self._store = store
        self._keyspace = keyspace
        self._records = records
        self._creating = asyncio.Lock()

    @asynccontextmanager
    async def admit(self, topic: str, caller: Caller | None) -> AsyncIterator[Admission]:
        """Returns a context in which to create the topic. No limit applies if `caller` is None.

        If a limit applies, a broker creates one topic at a time, so that its own transactions do not conflict with each
        other.

        Raises:
            RpcError: REFUSED, if a limit is reached.
            MetadataUnavailable: The metadata store did not respond.
        """
        scopes = () if caller is None else scopes_of(caller, topic)
        limited = [scope for scope in scopes if effective_limits(self._records.known, scope).get("topics")]
        admission = Admission()
        if not limited:
            yield admission
            return
        async with self._creating:
            for scope in limited:
                await self._check(scope, topic, admission)
            yield admission

    def deletions(self, record: TopicRecord) -> list[Operation]:
        """Returns the operations to add to the transaction that deletes the topic's record."""
        return [Delete(self._created_key(record.created_by, record.topic))] if record.created_by else []

    async def _check(self, scope: Scope, topic: str, admission: Admission) -> None:
        for source in (scope, scope.parent):
            found = await self._store.get(self._records.key(source))
            if found is not None and (limit := decode_limits(found.value).get("topics")) is not None:
                break
        else:
            return
        if not limit:
            return
        count = await self._count_others(scope, topic, found.mod_revision)
        if count >= limit:
            raise operation_refused(
                f"the {scope.kind} has reached its topic limit: delete a topic, or ask an operator to raise the limit "
                f"({scope.kind}=`{scope.name}` topics=`{count}` limit=`{limit}` topic=`{topic}`)"
            )
        admission.compares.append(unchanged(found.key, found.mod_revision))
        admission.operations.append(Put(found.key, found.value))
        if scope.kind == PRINCIPAL:
            admission.created_by = scope.name
            admission.operations.append(Put(self._created_key(scope.name, topic), b""))

    async def _count_others(self, scope: Scope, topic: str, revision: int) -> int:
        """Counts the scope's topics other than `topic`, which another client may just have created."""
        if scope.kind == PRINCIPAL:
            prefix, own = (
                self._keyspace.created_topics_prefix(key_part(scope.name)),
                self._created_key(scope.name, topic),
            )
            return sum([item.key != own async for item in listing.items(self._store, prefix, at_least=revision)])
        count, prefix = 0, self._keyspace.topics_prefix(*scope.name.split("/"))
        async for item in listing.items(self._store, prefix, at_least=revision):
            other = decode_topic(item.value)
            count += (
                other.topic != topic and other.purpose is not TopicPurpose.SCHEDULE and not is_internal(other.topic)
            )
        return count

    def _created_key(self, principal: str, topic: str) -> str:
        return self._keyspace.created_topic(key_part(principal), topic)
