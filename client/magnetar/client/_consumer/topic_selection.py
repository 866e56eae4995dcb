"""Which topics a consumer of several reads, and where it begins in those that appear. Pure.

1. Names are read from the start. Patterns bring in others, as a broker reports them.
2. A topic that is newer than the group of consumers begins at its first message: none of them has seen it. The group is
   as old as the oldest subscription of its name. Ages are revisions of the metadata store, as clocks differ.
3. Any other topic begins where the consumer says, also if another consumer has started a moment ago and has not
   subscribed to it yet.
4. A topic that is created again is another one.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple


class FoundTopic(NamedTuple):
    """`is_new`: it begins at its first message."""

    topic: str
    is_new: bool


class WantedTopics:
    def __init__(self, names: Iterable[str]) -> None:
        self._reported: dict[str, int] = {}
        """The revision at which each was created."""
        self._unreported = set(names)
        """Read by name before a broker has reported them."""
        self._knows_all = False

    def listed(self, topics: Mapping[str, int], oldest_subscription: int) -> tuple[list[str], list[FoundTopic]]:
        """These are all that match. Returns the topics that ended, and those to begin."""
        ended = [topic for topic in self._reported if topic not in topics]
        for topic in ended:
            del self._reported[topic]
        again, found = self._report(topics, oldest_subscription)
        self._knows_all = True
        return ended + again, found

    def changed(self, topics: Mapping[str, int], deleted: Iterable[str]) -> tuple[list[str], list[FoundTopic]]:
        """Returns as `listed`."""
        ended = [topic for topic in deleted if self._reported.pop(topic, None) is not None]
        again, found = self._report(topics, 0)
        return ended + again, found

    def exists(self, topic: str) -> bool:
        """As the last broker reported it."""
        return topic in self._reported

    def _report(self, topics: Mapping[str, int], oldest_subscription: int) -> tuple[list[str], list[FoundTopic]]:
        ended, found = [], []
        for topic, created in topics.items():
            known = self._reported.get(topic, 0)
            if created <= known:
                continue  # A broker may know less than the one before.
            self._reported[topic] = created
            if known:
                ended.append(topic)
            if topic in self._unreported:
                self._unreported.remove(topic)
            else:
                found.append(FoundTopic(topic, self._knows_all or 0 < oldest_subscription < created))
        return ended, found
