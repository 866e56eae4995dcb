"""Reduces topic, shard and ledger records to what the health checks need.

Records that differ only in their identity share one *template*, so a broker can keep a summary of every record in
memory, and checks each template once.

Pure: this module does no I/O.
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import NamedTuple

from magnetar.metadata.model.records import (
    BookieRegistration,
    Fragment,
    LedgerRecord,
    LedgerState,
    Owner,
    ShardRecord,
    ShardState,
    TopicRecord,
)

TEMPLATES_MAX = 20_000
"""The number of templates of each kind that are remembered for sharing. More templates only cost time and memory."""


class ShardSummary(NamedTuple):
    """A shard. `lineage` is its shortened record if it took part in a split or merge."""

    shard_id: int
    topic: str
    owner: Owner | None
    lineage: ShardRecord | None


class LedgerSummary(NamedTuple):
    ledger_id: int
    shard_id: int
    template: LedgerRecord
    length: int = 0


@dataclass(frozen=True, slots=True)
class Summaries:
    """The summaries of all records of a cluster.

    Attributes:
        topics: The template of each topic, by name.
        age_s: For cached summaries, the time since they were last compared with the store. None if they were just read.
        revision: Cached summaries include at least the changes up to this revision.
    """

    topics: Mapping[str, TopicRecord]
    shards: list[ShardSummary]
    ledgers: list[LedgerSummary]
    age_s: float | None = None
    revision: int = 0


_shared_owner = lru_cache(TEMPLATES_MAX)(Owner)
_shared_topic = lru_cache(TEMPLATES_MAX)(TopicRecord)
_shared_ledger = lru_cache(TEMPLATES_MAX)(LedgerRecord)


def topic_template(record: TopicRecord) -> TopicRecord:
    """Returns a nameless topic in the same namespace, with the same settings."""
    return _shared_topic(
        topic=record.topic.rpartition("/")[0] + "/",
        layout_epoch=0,
        shards=(),
        deleting=record.deleting,
        restoring=record.restoring,
        policy=record.policy,
        purpose=record.purpose,
        kafka_settings=record.kafka_settings,
        exact_retention=record.exact_retention,
    )


def shard_summary(record: ShardRecord) -> ShardSummary:
    owner = None if record.owner is None else _shared_owner(record.owner.broker_id, record.owner.session)
    has_lineage = record.parents or record.state is ShardState.SEALED
    lineage = replace(record, segments=record.segments[:1], inline_cursors=b"") if has_lineage else None
    return ShardSummary(record.shard_id, record.topic, owner, lineage)


def ledger_summary(record: LedgerRecord) -> LedgerSummary:
    # The order of an ensemble matters only for recovery and for striping.
    is_ordered = record.state is not LedgerState.CLOSED or record.is_striped
    ensembles = [one.bookies if is_ordered else tuple(sorted(one.bookies)) for one in record.fragments]
    template = _shared_ledger(
        ledger_id=0,
        shard_id=0,
        purpose=record.purpose,
        state=record.state,
        epoch=0,
        token=b"",
        write_quorum=record.write_quorum,
        ack_quorum=record.ack_quorum,
        fragments=tuple(Fragment(number, bookies) for number, bookies in enumerate(ensembles)),
        possible_bookies=record.possible_bookies,
        rack_members_max=record.rack_members_max,
        racks=record.racks,
    )
    return LedgerSummary(record.ledger_id, record.shard_id, template, record.length)


class SimilarLedgers:
    """Groups the ledgers that have the same template and are on the same side of every bookie's `ledger_floor`."""

    def __init__(self, bookies: Iterable[BookieRegistration]) -> None:
        self._floors = sorted(bookie.ledger_floor for bookie in bookies)
        self._groups: dict[tuple[int, int], tuple[LedgerRecord, dict[int, int]]] = {}

    def add(self, ledgers: Iterable[LedgerSummary]) -> None:
        for ledger_id, shard_id, template, _ in ledgers:
            key = id(template), bisect_right(self._floors, ledger_id)
            if key not in self._groups:
                self._groups[key] = template, {}
            self._groups[key][1][ledger_id] = shard_id

    def __iter__(self) -> Iterator[tuple[LedgerRecord, Mapping[int, int]]]:
        """Yields for each group one record that stands for it, and the shard of each of its ledgers."""
        for template, shards in self._groups.values():
            yield replace(template, ledger_id=next(iter(shards))), shards
