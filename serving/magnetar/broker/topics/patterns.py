"""Tracks which topics match a client's patterns, and which changes the client has not been sent yet.

A client receives the TOPICS_MAX oldest matching topics. All consumers in a group therefore have the same topics, and a
new topic never displaces an existing one.

Pure: this module does no I/O.
"""

from collections.abc import Mapping
from heapq import nsmallest
from typing import NamedTuple

from magnetar.wire.topic_patterns import TopicPatterns

TOPICS_MAX = 1_000


class News(NamedTuple):
    """The changes to send to a client.

    Attributes:
        created: The new topics, each with the revision at which its record was created.
        left_out: The number of matching topics beyond the limit.
    """

    created: dict[str, int]
    deleted: list[str]
    left_out: int


class MatchingTopics:
    """The topics that match a client's patterns, identified by name and the creation revision of their record."""

    def __init__(self, patterns: TopicPatterns) -> None:
        self._patterns = patterns
        self._existing: dict[str, int] = {}
        self._sent: dict[str, int] = {}
        self._left_out = 0

    def listed(self, topics: Mapping[str, int]) -> None:
        """Replaces the known topics with a complete listing, which may include topics that do not match."""
        self._existing = {topic: revision for topic, revision in topics.items() if self._patterns.match(topic)}

    def changed(self, topic: str, revision: int | None) -> bool:
        """Records that the topic was created at `revision`, or deleted if it is None.

        Returns whether this changed the known topics.
        """
        if not self._patterns.match(topic) or self._existing.get(topic) == revision:
            return False
        if revision is None:
            del self._existing[topic]
        else:
            self._existing[topic] = revision
        return True

    @property
    def chosen(self) -> dict[str, int]:
        """Returns the matching topics that the client receives, which are at most the TOPICS_MAX oldest."""
        if len(self._existing) <= TOPICS_MAX:
            return self._existing
        return dict(nsmallest(TOPICS_MAX, self._existing.items(), key=lambda item: (item[1], item[0])))

    def take_news(self) -> News | None:
        """Returns the changes that the client has not been sent, or None, and marks them as sent."""
        chosen = self.chosen
        left_out = len(self._existing) - len(chosen)
        created = {topic: revision for topic, revision in chosen.items() if self._sent.get(topic) != revision}
        deleted = [topic for topic in self._sent if topic not in chosen]
        if not created and not deleted and left_out == self._left_out:
            return None
        self._sent, self._left_out = dict(chosen), left_out
        return News(created, deleted, left_out)
