"""Chooses the open shards that a round of trimming examines, so that shards in which nothing happens cost little.

A shard is *quiet* while its messages, cursors, record and topic stay the same. Only the passing of time can then give a
trim something to do: the retention time ends, or the open segment becomes too old. Such work may be a little late. A
quiet shard is therefore examined at growing intervals of at most a quarter of the time for which it has been quiet, and
at least every ROUNDS_APART_MAX rounds. Skipping a shard never deletes anything, it only deletes later.

A shard is examined in every round if its topic has a rule other than retention, such as a TTL or a quota.

Pure: this module does no I/O.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace

from magnetar.managed_log.segments.retention import DEFAULT_RULES
from magnetar.metadata.model.records import TopicRecord
from magnetar.shard.shard import ServedShard

ROUNDS_APART_MAX = 12
"""One minute with the default `trim_interval_s`."""

QUIET_ROUNDS_PER_INTERVAL = 4


@dataclass(slots=True)
class _Quiet:
    """The state in which a shard has been since the round `since`, and the round in which to examine it next."""

    state: object
    since: int
    due: int


class TrimSchedule:
    """Counts rounds. `topic_of` returns a topic's record, or None if the record is not cached."""

    def __init__(self, topic_of: Callable[[str], TopicRecord | None]) -> None:
        self._topic_of = topic_of
        self._round = 0
        self._conditions: object = None
        self._shards: dict[ServedShard, _Quiet] = {}

    def next_round(self, shards: Iterable[ServedShard], conditions: object) -> list[ServedShard]:
        """Returns the shards to examine now.

        Args:
            conditions: The facts that affect all shards. If they have changed, no shard counts as quiet.
        """
        self._round = now = self._round + 1
        before = self._shards if conditions == self._conditions else {}
        self._conditions, self._shards = conditions, {}
        due = []
        for shard in shards:
            log, topic = shard.log, self._topic_of(shard.topic)
            state = (
                log.end_offset,
                log.ownership.record_revision,
                topic,
                [cursor.floor for cursor in log.cursors.values()],
            )
            quiet = before.get(shard)
            if quiet is None or quiet.state != state or topic is None:
                quiet = _Quiet(state, now, now)
            self._shards[shard] = quiet
            if quiet.due <= now:
                interval = min((now - quiet.since) // QUIET_ROUNDS_PER_INTERVAL, ROUNDS_APART_MAX)
                quiet.due = now + (interval if interval > 1 and _may_wait(shard) else 1)
                due.append(shard)
        return due


def _may_wait(shard: ServedShard) -> bool:
    rules = shard.log.keeping
    if rules is not DEFAULT_RULES:
        rules = replace(rules, retention_us=0, retention_bytes=0, exact_retention=False, erases=False)
        rules = replace(rules, drops_finished=False, is_kafka_default=False)
    return rules == DEFAULT_RULES and not shard.log.record.archive and not shard.log.trimmer.awaited_cursors
