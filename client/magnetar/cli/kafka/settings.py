"""Which topic settings a migration has to carry over, and when."""

from collections.abc import Mapping
from dataclasses import dataclass

CLEANUP = "cleanup.policy"
MESSAGE_BYTES = "max.message.bytes"
UNLIMITED = str((1 << 63) - 1)

_RETENTION = ("retention.ms", "retention.bytes")
_COMPACTION = (
    "delete.retention.ms", "min.compaction.lag.ms", "max.compaction.lag.ms", "min.cleanable.dirty.ratio", "segment.ms",
    "segment.bytes",
)  # fmt: skip
_TIME_LIMITS = tuple(f"message.timestamp.{side}.max.ms" for side in ("before", "after", "difference"))
AFTER_COPYING = (MESSAGE_BYTES, "message.timestamp.type", *_TIME_LIMITS)
"""These settings would make the new cluster reject or change the copies, which are old and may be larger."""


@dataclass(frozen=True, slots=True)
class Topic:
    """A topic in one cluster.

    Attributes:
        settings: The effective settings.
        own: The names of those that are set on the topic.
        defaults: The names of those that are set neither on the topic nor on the broker.
    """

    name: str
    partitions: int
    settings: Mapping[str, str]
    own: frozenset[str]
    defaults: frozenset[str]

    def cleans_by(self, policy: str) -> bool:
        return policy in self.value(CLEANUP).split(",")

    @property
    def retention_bytes(self) -> int | None:
        """The size above which a partition loses its oldest messages, if there is one."""
        limit = int(self.value("retention.bytes"))
        return limit if limit >= 0 and self.cleans_by("delete") else None

    def value(self, name: str) -> str:
        """Returns a setting in a form that is the same for all values with the same meaning."""
        text = self.settings.get(name, UNLIMITED).strip()
        if name == CLEANUP:
            return ",".join(sorted({word.strip() for word in text.split(",")}))
        try:
            number = float(text) if name.endswith(".ratio") else int(text)
        except ValueError:
            return text
        return str(max(number, -1))


def carried_over(old: Topic, message_bytes_max: int) -> dict[str, str]:
    """Returns the settings with which a new topic keeps and accepts the same messages as the old one."""
    names = [CLEANUP, *_RETENTION * old.cleans_by("delete"), *_COMPACTION * old.cleans_by("compact"), *AFTER_COPYING]
    values = {name: old.value(name) for name in names if name in old.settings}
    if MESSAGE_BYTES in values:
        values[MESSAGE_BYTES] = str(min(int(values[MESSAGE_BYTES]), message_bytes_max))
    return values


def differing(old: Topic, new: Topic, message_bytes_max: int) -> dict[str, str]:
    """Returns the settings that the new topic still needs. A default limit may be replaced by a higher one."""

    def suffices(name: str, value: str) -> bool:
        if name in (MESSAGE_BYTES, *_TIME_LIMITS) and name in old.defaults:
            return int(new.value(name)) >= int(value)
        return new.value(name) in (value, old.value(name))

    return {name: value for name, value in carried_over(old, message_bytes_max).items() if not suffices(name, value)}
