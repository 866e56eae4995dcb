"""The records of replicated subscriptions, which continue at the peer cluster after a switch or a failover.

1. A replicated subscription has a *shadow*: a hidden subscription that records which acknowledgements the peer has, and
   that retains the other messages. Both records are written in one transaction and have the same replication id.
2. Each time a subscription becomes replicated, it gets a new replication id and a new shadow. A replicated subscription
   cannot seek, so its acknowledgements only grow under one id. A report is therefore correct however late it arrives.
3. When a replicated subscription is deleted, its shadow remains until the peer has deleted its copy.
4. A topic is replicated while it has the link's subscription. That record also holds the topic's `Exchange`.

Pure: this module does no I/O.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from typing import NamedTuple, TypeAlias

from magnetar.metadata.model.geo_records import GeoMode
from magnetar.metadata.model.records import (
    AtOffset,
    GeoSubscription,
    ReplicationState,
    SubscriptionRecord,
    SubscriptionType,
    TopicPurpose,
    TopicRecord,
)
from magnetar.wire.filters import Filter
from magnetar.wire.names import GROUP_PREFIX, LINK, REDRIVE, SHADOW_PREFIX, is_hidden, retains_messages

FIRST_MESSAGE = AtOffset(0)
"""The start of shadows and copies. Unlike EARLIEST, it includes messages that are only marked for deletion."""

OUTPUTS_MAX = 8
"""The maximum number of dead letter topics that are stored for one subscription."""

RecordChanges: TypeAlias = Mapping[str, SubscriptionRecord | None]
"""Records to store in one transaction, by name. None deletes a record, and a record with the id 0 is a new one."""


class Replicated(NamedTuple):
    """The records of a replicated subscription and of its shadow."""

    record: SubscriptionRecord
    shadow: SubscriptionRecord

    @property
    def geo(self) -> GeoSubscription:
        assert self.record.geo is not None
        return self.record.geo

    @property
    def marks(self) -> Mapping[int, int]:
        """The offset in each shard below which the peer may lack messages that the subscription needs."""
        return dict(self.geo.marks or ())

    def changed(self, geo: GeoSubscription) -> RecordChanges:
        return {self.record.name: replace(self.record, geo=geo)}

    def made_local(self) -> RecordChanges:
        return {self.record.name: replace(self.record, geo=None), self.shadow.name: None}

    def deleted(self) -> RecordChanges:
        return {self.record.name: None, self.shadow.name: None}


@dataclass(frozen=True)
class Listing:
    """All subscription records of a topic, including the hidden ones.

    Attributes:
        revisions: The revision at which each record was last changed.
        listed_after: A revision of the metadata store whose changes the listing includes.
    """

    records: Mapping[str, SubscriptionRecord]
    revisions: Mapping[str, int]
    listed_after: int

    @property
    def link(self) -> SubscriptionRecord | None:
        return self.records.get(LINK)

    @cached_property
    def replicated(self) -> Mapping[str, Replicated]:
        found = {}
        for name, record in self.records.items():
            shadow = self.records.get(shadow_of(name))
            if record.geo and shadow and shadow.geo and shadow.geo.replication_id == record.geo.replication_id:
                found[name] = Replicated(record, shadow)
        return found

    @cached_property
    def local(self) -> Mapping[str, SubscriptionRecord]:
        """The subscriptions that are not replicated, without the link and the shadows."""
        return {name: one for name, one in self.records.items() if one.geo is None and name != LINK}

    @cached_property
    def orphans(self) -> list[SubscriptionRecord]:
        """The shadows of deleted subscriptions."""
        shadows = [record for name, record in self.records.items() if name.startswith(SHADOW_PREFIX)]
        return [one for one in shadows if one.geo is not None and one.geo.state is ReplicationState.REMOVING]


class Selection(NamedTuple):
    """Decides which subscriptions of a replicated topic are replicated.

    Attributes:
        patterns: The policy `geo_subscriptions`, or None if no policy sets it.
    """

    topic: TopicRecord
    patterns: str | None
    mode: GeoMode

    def includes(self, name: str) -> bool:
        if is_hidden(name):
            return name.startswith(GROUP_PREFIX)  # The group's coordinator has applied the policy.
        if holds_dead_letters(self.topic, name) and self.mode is GeoMode.ONE_WAY:
            return True  # Without this subscription, the standby would delete the dead letters after some days.
        return self.topic.purpose is TopicPurpose.SCHEDULE or is_selected(name, self.patterns, self.mode)

    def wants(self, record: SubscriptionRecord) -> bool:
        return not record.is_local and self.includes(record.name)


def is_selected(name: str, patterns: str | None, mode: GeoMode) -> bool:
    """Returns whether the policy `geo_subscriptions` names a subscription or a Kafka group.

    A pattern that begins with `!` leaves names out. If there are only such patterns, all other names are selected.
    """
    if patterns is None:
        return mode is GeoMode.ONE_WAY
    listed = [pattern.strip() for pattern in patterns.split(",")]
    excluded = [pattern[1:] for pattern in listed if pattern.startswith("!")]
    included = [pattern for pattern in listed if not pattern.startswith("!")] or ["*"]
    return _matches(name, included) and not _matches(name, excluded)


def _matches(name: str, patterns: Iterable[str]) -> bool:
    return any(name.startswith(one[:-1]) if one.endswith("*") else name == one for one in patterns)


def holds_dead_letters(topic: TopicRecord, name: str) -> bool:
    """Returns whether this is the subscription that retains the messages of a dead letter topic."""
    return topic.purpose is TopicPurpose.DEAD_LETTERS and name == REDRIVE


def shadow_of(name: str) -> str:
    return SHADOW_PREFIX + name


def with_shadow(record: SubscriptionRecord, geo: GeoSubscription) -> RecordChanges:
    """Returns the records that make a subscription replicated under a new id. An older shadow is replaced."""
    # Messages are not kept for a Kafka group in either cluster, so the peer has as many of them as it should.
    geo = replace(geo, is_protected=geo.is_protected or not retains_messages(record.name))
    shadow = new_record(record.topic, shadow_of(record.name), SubscriptionType.STREAM)
    return {
        record.name: replace(record, geo=geo),
        shadow.name: replace(shadow, geo=GeoSubscription(geo.replication_id, ReplicationState.COPIED)),
    }


def new_record(topic: str, name: str, kind: SubscriptionType, where: Filter = ()) -> SubscriptionRecord:
    """Returns a subscription that starts at the first message. It gets its id when it is stored."""
    return SubscriptionRecord(topic, name, 0, kind, FIRST_MESSAGE, where=where)
