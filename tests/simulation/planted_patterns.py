"""Planted bugs in consumers of several topics. See `planted.py`."""

from collections.abc import Callable, Mapping

from magnetar.client._consumer.topic_selection import FoundTopic, WantedTopics


def new_topics_begin_at_the_end() -> None:
    report = WantedTopics._report

    def planted(self: WantedTopics, topics: Mapping[str, int], oldest: int) -> tuple[list[str], list[FoundTopic]]:
        ended, found = report(self, topics, oldest)
        return ended, [FoundTopic(topic, is_new=False) for topic, _ in found]

    WantedTopics._report = planted  # type: ignore[method-assign]


PLANTS: dict[str, Callable[[], None]] = {"topics that appear begin at the end": new_topics_begin_at_the_end}
