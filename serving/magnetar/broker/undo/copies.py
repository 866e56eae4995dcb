"""Finds the topics to which the cluster has copied a topic's messages: dead letters, restores, and their own copies.

Pure: this module does no I/O.
"""

from collections import defaultdict
from dataclasses import dataclass

from magnetar.metadata.model.records import TopicPurpose, TopicRecord
from magnetar.wire.names import RESTORED_SUFFIX


@dataclass(frozen=True, slots=True, order=True)
class Copy:
    """A topic with messages of another. Several topics may have had the name, so `created_us` identifies it."""

    topic: str
    created_us: int
    has_dead_letters: bool


class Copies:
    """Collects the records of present and deleted topics. It remembers only those of copies."""

    def __init__(self) -> None:
        self._by_source = defaultdict[str, set[Copy]](set)

    def add(self, record: TopicRecord) -> None:
        if record.purpose is TopicPurpose.SCHEDULE:
            return  # It is erased with its topic.
        # In a copy by an older version, only the mark of the running restore and the usual name show the source.
        marked, named = record.restoring.rpartition("@")[0], record.topic.removesuffix(RESTORED_SUFFIX)
        for source in {record.source, *record.restored_from, marked, named} - {"", record.topic}:
            self._by_source[source].add(Copy(record.topic, record.created_us, source == record.source))

    def of(self, topic: str) -> list[Copy]:
        """Returns the direct and indirect copies. Of several with one name, it returns the newest."""
        found: dict[str, Copy] = {}
        waiting = [topic]
        while waiting:
            for one in self._by_source.get(waiting.pop(), ()):
                if one.topic != topic:
                    waiting += [] if one.topic in found else [one.topic]
                    found[one.topic] = max(one, found.get(one.topic, one))
        return sorted(found.values())
