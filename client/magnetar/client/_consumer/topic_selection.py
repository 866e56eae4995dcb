"""Decides which topics a multi-topic consumer reads, and where it starts in topics that appear.

1. Named topics are read right away. Patterns add other topics as a broker reports them.
2. A topic that is newer than the consumer group is read from its first message, because the group must not miss what
   was published before it discovered the topic. The *group* consists of all consumers with the same subscription name.
   Each topic has its own subscription of that name, and the group is as old as the oldest of them. Ages are measured in
   revisions of the metadata store, because the clocks of different machines can disagree.
3. A topic that is older than the group is read from the consumer's start position. This also applies if the group began
   only a moment ago, and its first consumer has not yet subscribed to the topic.
4. A topic that is deleted and created again counts as a different topic.

Pure: this module does no I/O.
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple


class FoundTopic(NamedTuple):
    """A topic to start reading. If `is_new` is true, reading starts at its first message."""

    topic: str
    is_new: bool


class WantedTopics:
    def __init__(self, names: Iterable[str]) -> None:
        self._reported: dict[str, int] = {}
        """The revision at which each reported topic was created."""
        self._unreported = set(names)
        """Named topics that are being read but that no broker has reported yet."""
        self._knows_all = False

    def listed(self, topics: Mapping[str, int], oldest_subscription: int) -> tuple[list[str], list[FoundTopic]]:
        """Applies the full list of matching topics. Returns the topics to stop reading and the topics to start."""
        ended = [topic for topic in self._reported if topic not in topics]
        for topic in ended:
            del self._reported[topic]
        again, found = self._report(topics, oldest_subscription)
        self._knows_all = True
        return ended + again, found

    def changed(self, topics: Mapping[str, int], deleted: Iterable[str]) -> tuple[list[str], list[FoundTopic]]:
        """Applies an incremental update. Returns the topics to stop reading and the topics to start."""
        ended = [topic for topic in deleted if self._reported.pop(topic, None) is not None]
        again, found = self._report(topics, 0)
        return ended + again, found

    def exists(self, topic: str) -> bool:
        """Returns whether the topic exists according to the latest report from a broker."""
        return topic in self._reported

    def _report(self, topics: Mapping[str, int], oldest_subscription: int) -> tuple[list[str], list[FoundTopic]]:
        ended, found = [], []
        for topic, created in topics.items():
            known = self._reported.get(topic, 0)
            if created <= known:
                continue  # This broker may have older metadata than the previous one.
            self._reported[topic] = created
            if known:
                ended.append(topic)
            if topic in self._unreported:
                self._unreported.remove(topic)
            else:
                found.append(FoundTopic(topic, self._knows_all or 0 < oldest_subscription < created))
        return ended, found
