"""Which topics match a client's patterns, and what of that the client does not know yet. Pure.

A client gets the TOPICS_MAX oldest topics that match. So all consumers of a group have the same ones, and one more
topic takes none away.
"""

from __future__ import annotations

from collections.abc import Mapping
from heapq import nsmallest
from typing import NamedTuple

from magnetar.wire.topic_patterns import TopicPatterns

TOPICS_MAX = 1_000


class News(NamedTuple):
    """`created`: names with the revisions at which their records were created. `left_out`: beyond the limit."""

    created: dict[str, int]
    deleted: list[str]
    left_out: int


class MatchingTopics:
    """Topics are known by name and by the revision at which their record was created."""

    def __init__(self, patterns: TopicPatterns) -> None:
        self._patterns = patterns
        self._existing: dict[str, int] = {}
        self._sent: dict[str, int] = {}
        self._left_out = 0

    def listed(self, topics: Mapping[str, int]) -> None:
        """These are all that exist; others may be among them."""
        self._existing = {topic: revision for topic, revision in topics.items() if self._patterns.match(topic)}

    def changed(self, topic: str, revision: int | None) -> bool:
        """The topic exists, since this revision; None: it does not. Returns whether that is new."""
        if not self._patterns.match(topic) or self._existing.get(topic) == revision:
            return False
        if revision is None:
            del self._existing[topic]
        else:
            self._existing[topic] = revision
        return True

    @property
    def chosen(self) -> dict[str, int]:
        """The topics that the client gets."""
        if len(self._existing) <= TOPICS_MAX:
            return self._existing
        return dict(nsmallest(TOPICS_MAX, self._existing.items(), key=lambda item: (item[1], item[0])))

    def take_news(self) -> News | None:
        """What the client does not know. It knows it from now on."""
        chosen = self.chosen
        left_out = len(self._existing) - len(chosen)
        created = {topic: revision for topic, revision in chosen.items() if self._sent.get(topic) != revision}
        deleted = [topic for topic in self._sent if topic not in chosen]
        if not created and not deleted and left_out == self._left_out:
            return None
        self._sent, self._left_out = dict(chosen), left_out
        return News(created, deleted, left_out)
