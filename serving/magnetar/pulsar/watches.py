"""Tells a pattern consumer at once when a matching topic is created, gains partitions or is deleted.

A consumer starts at the latest message of a new topic, so it misses whatever is published before it learns of the
topic. Clients subscribe to every name that they are sent, so the broker has to apply the pattern.
"""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any

from fastcrc import crc32

from magnetar.broker_api.api import BrokerApi
from magnetar.metadata.model.records import TopicRecord
from magnetar.metadata.store import MetadataError
from magnetar.node.authorization import Resource, Rule
from magnetar.pulsar.protocol.client import Handlers, PulsarClient
from magnetar.pulsar.protocol.errors import Refusal
from magnetar.pulsar.protocol.frames import frame
from magnetar.pulsar.protocol.names import Name, parse_namespace, shown
from magnetar.pulsar.topics import Topics, is_listed, names_of, too_many_topics
from magnetar.wire.pulsar import commands_pb2 as pb

WATCHES_MAX = 1_000
"""The maximum number of watches of one connection."""
PATTERN_LENGTH_MAX = 1_000
PATTERN_BYTES_MAX = 256 << 10
"""The memory that a compiled pattern may use."""
CHANGES_MAX = 10_000
"""With more changes waiting for a client that does not read, the namespace is listed again instead."""
RETRY_S = 1.0


class _Watch:
    """One pattern.

    Attributes:
        known: The names of the partitions that the client was sent, by topic.
        changes: The topics that have changed since then, with None for a deleted one.
        is_listed: False if the namespace has to be listed again.
    """

    def __init__(self, client: PulsarClient, request: pb.WatchTopics) -> None:
        self.client, self.id = client, request.watch_id
        self.namespace, self.matches = parse_namespace(request.namespace), _compiled(request.pattern)
        self.known: dict[str, list[str]] = {}
        self.changes: list[tuple[str, TopicRecord | None]] = []
        self.is_listed = self.is_closed = False
        self.wake = asyncio.Event()

    def changed(self, topic: str, record: TopicRecord | None) -> None:
        self.changes.append((topic, record))
        self.wake.set()
        if len(self.changes) > CHANGES_MAX:
            self.list_again()

    def list_again(self) -> None:
        self.is_listed, self.changes = False, []
        self.wake.set()

    def close(self) -> None:
        self.is_closed = True
        self.wake.set()

    def apply(self, topic: str, record: TopicRecord | None) -> tuple[list[str], list[str]]:
        """Updates `known`, and returns the new names and the deleted ones."""
        before, after = self.known.pop(topic, []), []
        is_offered = record is not None and is_listed(record) and Name(topic).is_persistent
        if record and is_offered and self.matches(shown(topic)) and self.client.allows(Rule.TOPIC, Resource(topic)):
            after = self.known[topic] = list(map(str, names_of(record)))
        return sorted({*after} - {*before}), sorted({*before} - {*after})

    @property
    def names(self) -> list[str]:
        return sorted(name for names in self.known.values() for name in names)


class Watches:
    """The watches of all connections."""

    def __init__(self, broker: BrokerApi, topics: Topics) -> None:
        self._topics = topics
        self._by_namespace: dict[str, dict[_Watch, None]] = {}
        broker.topics.on_stored.append(self._changed)
        broker.topics.on_gap.append(self._missed_changes)

    def handlers(self, client: PulsarClient) -> Handlers:
        own: dict[int, _Watch] = {}
        client.on_writable.append(partial(_for_each, own, lambda watch: watch.wake.set()))
        client.on_permissions_changed.append(partial(_for_each, own, _Watch.list_again))
        return {"watch_topics": partial(self._open, client, own), "close_watch": partial(self._close, client, own)}

    def _open(self, client: PulsarClient, own: dict[int, _Watch], request: pb.WatchTopics) -> Coroutine[Any, Any, None]:
        if (older := own.pop(request.watch_id, None)) is not None:
            older.close()
        if len(own) >= WATCHES_MAX:
            raise Refusal(f"the connection has too many pattern consumers: close some (max=`{WATCHES_MAX}`)")
        watch = own[request.watch_id] = _Watch(client, request)
        return self._run(own, watch, request.request_id)

    def _close(self, client: PulsarClient, own: dict[int, _Watch], request: pb.CloseWatch) -> None:
        if (watch := own.pop(request.watch_id, None)) is not None:
            watch.close()
        client.send("done", pb.Done(request_id=request.request_id))

    async def _run(self, own: dict[int, _Watch], watch: _Watch, request_id: int) -> None:
        neighbours = self._by_namespace.setdefault(watch.namespace, {})
        neighbours[watch] = None
        try:
            for topic, record in await self._listed(watch):
                watch.apply(topic, record)
            names = watch.names
            opened = pb.WatchOpened(request_id=request_id, watch_id=watch.id, topics=names, digest=_digest(names))
            if len(response := frame("watch_opened", opened)) > watch.client.frame_bytes_max:
                raise too_many_topics(watch.namespace)
            watch.client.write(response)
            while not watch.is_closed:
                watch.wake.clear()
                if watch.client.is_writable:
                    await self._update(watch)
                await watch.wake.wait()
        finally:
            del neighbours[watch]
            if not neighbours:
                del self._by_namespace[watch.namespace]
            if own.get(watch.id) is watch:
                del own[watch.id]

    async def _listed(self, watch: _Watch) -> list[tuple[str, TopicRecord | None]]:
        """Lists the namespace. Changes that arrive meanwhile are applied afterwards, because they may be newer."""
        watch.is_listed, watch.changes = True, []
        found = {record.topic: record for record in await self._topics.listing(watch.client, watch.namespace)}
        return list({**dict.fromkeys(watch.known), **found}.items())

    async def _update(self, watch: _Watch) -> None:
        try:
            changes = [] if watch.is_listed else await self._listed(watch)
        except MetadataError:
            await asyncio.sleep(RETRY_S)
            watch.list_again()
            return
        changes, watch.changes = changes + watch.changes, []
        for topic, record in changes:
            created, deleted = watch.apply(topic, record)
            if created or deleted:  # Clients do not use the digest of an update.
                update = pb.WatchUpdate(watch_id=watch.id, created=created, deleted=deleted, digest="")
                watch.client.send("watch_update", update)

    def _changed(self, topic: str, record: TopicRecord | None, _revision: int) -> None:
        for watch in self._by_namespace.get(topic.rpartition("/")[0], ()):
            watch.changed(topic, record)

    def _missed_changes(self) -> None:
        for watches in self._by_namespace.values():
            for watch in watches:
                watch.list_again()


def _for_each(watches: dict[int, _Watch], act: Callable[[_Watch], None]) -> None:
    for watch in watches.values():
        act(watch)


def _compiled(pattern: str) -> Callable[[str], object]:
    """Returns the test for `tenant/namespace/topic`. With Python's own engine, a pattern could block the broker."""
    import re2  # Most brokers never get a pattern.

    options = re2.Options()
    options.max_mem, options.log_errors = PATTERN_BYTES_MAX, False
    start, scheme, rest = pattern.partition("persistent://")
    with suppress(re2.error):
        if len(pattern) <= PATTERN_LENGTH_MAX:
            matches: Callable[[str], object] = re2.compile(start + rest if scheme else pattern, options).fullmatch
            return matches
    raise Refusal("the pattern is too long or is not in RE2's syntax, so the client must poll for new topics")


def _digest(names: list[str]) -> str:
    """Clients compute the same digest of their own topics, and compare the lists only if the digests differ."""
    return crc32.iscsi(",".join(names).encode()).to_bytes(4, "little").hex()
