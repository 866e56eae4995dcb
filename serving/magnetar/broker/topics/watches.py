"""Serves clients that watch for topics matching their patterns. `patterns.py` decides what each client is sent."""

import asyncio

from magnetar.broker.topics.patterns import TOPICS_MAX, MatchingTopics, News
from magnetar.catalog.errors import RETRY_AFTER_MS, checked_name
from magnetar.catalog.topics import TopicCatalog
from magnetar.metadata.model.records import TopicRecord
from magnetar.node.authorization import Resource, Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import ServerStream, invalid_argument, unavailable
from magnetar.placement.ownership import Ownership
from magnetar.v1 import broker_pb2
from magnetar.wire.names import InvalidName
from magnetar.wire.topic_patterns import TopicPatterns, full_pattern, literal_start

WATCHES_MAX = 1_000
"""Maximum number of topic watches that one broker serves. Each watch holds all of its matching topics."""

PATTERNS_MAX = 1_000
"""Maximum number of patterns in one watch."""

LISTED_AGAIN_S = 300.0
"""Interval for listing topics again. Some etcd versions occasionally drop an event, and permissions can change."""

CHANGES_MAX = 10_000
"""Maximum number of changes queued for a client that is not reading. Beyond this, the topics are listed again."""

READS_AT_ONCE = 50


class _WatchedTopics:
    """The state of one client's watch.

    Attributes:
        is_listed: False if the topics have to be listed again.
        changes: The changes received since the last response.
    """

    def __init__(self, patterns: TopicPatterns, subscription: str, stream: ServerStream) -> None:
        self.patterns = patterns
        self.subscription = subscription
        self._stream = stream
        self.topics = MatchingTopics(patterns)
        self.is_listed = False
        self.changes: list[tuple[str, int | None]] = []
        self.wake = asyncio.Event()

    def changed(self, topic: str, created: int | None) -> None:
        self.changes.append((topic, created))
        if len(self.changes) > CHANGES_MAX:
            self.changes.clear()
            self.is_listed = False
        self.wake.set()

    def permissions_changed(self) -> None:
        self.is_listed = False
        self.wake.set()

    def check_permissions(self) -> None:
        """Raises RpcError if the client has no permission on any topic."""
        self._stream.check(Rule.TOPIC, None)

    def shows(self, topic: str) -> bool:
        """Returns whether the client may consume the topic. Any other topic would only cause errors in the client."""
        return self._stream.allows(Rule.CONSUME, Resource(topic, self.subscription))


class TopicWatches:
    def __init__(self, topics: TopicCatalog, ownership: Ownership) -> None:
        self._topics = topics
        self._ownership = ownership
        self._watches: dict[_WatchedTopics, None] = {}
        topics.on_stored.append(self._changed)
        topics.on_gap.append(self._missed_changes)

    @rpc("WatchTopics", needs=Rule.TOPIC, changes=Changes.NOTHING)
    async def watch(self, request: broker_pb2.WatchTopicsRequest, stream: ServerStream) -> None:
        """Sends the matching topics, and each change, until the client leaves or this broker loses its session."""
        subscription = checked_name("subscription", request.subscription) if request.subscription else ""
        watch = _WatchedTopics(_patterns(request), subscription, stream)
        if len(self._watches) >= WATCHES_MAX:
            raise unavailable(
                f"this broker has reached its limit of {WATCHES_MAX} topic watches: use another broker",
                retry_after_ms=RETRY_AFTER_MS,
            )
        self._watches[watch] = None
        stream.on_permissions_changed = watch.permissions_changed
        try:
            await self._update(watch)
            news = watch.topics.take_news() or News({}, [], 0)
            oldest = await self._oldest(subscription, list(watch.topics.chosen)) if subscription else 0
            await stream.write(_encode_response(news, oldest))
            while True:
                await self._update(watch)
                if (more := watch.topics.take_news()) is not None:
                    await stream.write(_encode_response(more))
                try:
                    async with asyncio.timeout(LISTED_AGAIN_S):
                        await watch.wake.wait()
                except TimeoutError:
                    watch.is_listed = False
        finally:
            del self._watches[watch]

    def end_all(self) -> None:
        """Wakes every watch, so that it ends if this broker has no usable session."""
        for watch in self._watches:
            watch.wake.set()

    async def _update(self, watch: _WatchedTopics) -> None:
        """Brings the watch's topics up to date. Raises MetadataUnavailable, or RpcError if there is no session."""
        watch.wake.clear()
        self._ownership.require_session()
        if not watch.is_listed:
            watch.check_permissions()
            # Changes that arrive during the listing are applied after it, because the listing may be older.
            watch.is_listed = True
            watch.changes.clear()
            listed: dict[str, int] = {}
            for pattern in watch.patterns.all:
                async for record, revision in self._topics.beginning_with(literal_start(pattern)):
                    if record.is_offered_to_patterns and watch.shows(record.topic):
                        listed[record.topic] = revision
            watch.topics.listed(listed)
        changes, watch.changes = watch.changes, []
        for topic, created in changes:
            watch.topics.changed(topic, created)

    async def _oldest(self, subscription: str, topics: list[str]) -> int:
        """Returns the revision at which the oldest subscription with this name was created, or 0 if no topic
        has one.
        """
        found: list[int] = []
        for start in range(0, len(topics), READS_AT_ONCE):
            some = topics[start : start + READS_AT_ONCE]
            found += await asyncio.gather(*(self._topics.subscriptions.created_at(one, subscription) for one in some))
        return min(filter(None, found), default=0)

    # --- changes ---

    def _changed(self, topic: str, record: TopicRecord | None, revision: int) -> None:
        created = revision if record is not None and record.is_offered_to_patterns else None
        for watch in self._watches:
            if watch.patterns.match(topic) and (created is None or watch.shows(topic)):
                watch.changed(topic, created)

    def _missed_changes(self) -> None:
        for watch in self._watches:
            watch.is_listed = False
            watch.wake.set()


def _patterns(request: broker_pb2.WatchTopicsRequest) -> TopicPatterns:
    """Validates and returns the patterns of a watch request. Raises RpcError(INVALID_ARGUMENT)."""
    if not 1 <= len(request.patterns) <= PATTERNS_MAX:
        raise invalid_argument(f"a watch needs 1 to {PATTERNS_MAX} patterns (patterns=`{len(request.patterns)}`)")
    try:
        return TopicPatterns(map(full_pattern, request.patterns))
    except InvalidName as error:
        raise invalid_argument(str(error)) from None


def _encode_response(news: News, oldest_subscription: int = 0) -> bytes:
    assert len(news.created) <= TOPICS_MAX
    return broker_pb2.WatchTopicsResponse(
        topics=[broker_pb2.MatchingTopic(topic=name, created_revision=at) for name, at in news.created.items()],
        deleted=news.deleted,
        oldest_subscription=oldest_subscription,
        left_out=news.left_out,
    ).SerializeToString()
