"""Decides how the subscription records of a topic change, so that they match the policy and the peer's records.

In an *exchange*, the primary sends all replicated subscriptions of a topic, and the standby responds with its own.

1. The standby creates a copy that starts at its first message, and replaces a copy that has another replication id.
2. A copy is created only once. A second copy would lack the acknowledgements that are already in the primary's shadow,
   so the primary gives the subscription a new id and a new shadow instead.
3. The standby deletes only the subscriptions that the primary names, whatever their ids, because the primary may have
   replaced an id that the standby still has. A deletion that was not sent in its term is forgotten, because the
   subscription may have been in use at the peer since.
4. In the first exchange of a term, the primary creates the subscriptions that only the standby has. The standby may
   have created them just before a failover.
5. A subscription is *protected* if the standby has every sent message that the subscription has not acknowledged. If
   the standby had deleted messages before it created its copy, the primary marks the end of each shard. The
   subscription is protected once the standby has its acknowledgements up to these marks.
6. A cluster without filters ignores the subscriptions that have one. They stay in conflict until it supports filters.
7. A subscription whose filter was replaced is added again under the same id, and the copy takes the primary's filter.
   It stays in conflict while the standby's feature level does not allow that.
8. A copy takes the primary's pause and limits. If the standby ignores them, its copy still receives acknowledgements,
   but the subscription is unprotected while it has a pause or a limit.

A topic sends nothing further until the standby has created a new subscription, whose messages it could otherwise
delete.

Pure: this module does no I/O.
"""

from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from magnetar.catalog.replicated_subscriptions import (
    OUTPUTS_MAX,
    Listing,
    RecordChanges,
    Replicated,
    Selection,
    new_record,
    with_shadow,
)
from magnetar.metadata.model.controls import NO_CONTROLS, DeliveryControls
from magnetar.metadata.model.records import (
    Exchange,
    GeoSubscription,
    ReplicationState,
    SubscriptionRecord,
    SubscriptionType,
    TopicPurpose,
    TopicRecord,
)
from magnetar.wire.filters import Filter
from magnetar.wire.names import GROUP_PREFIX, LINK, SHADOW_PREFIX, is_hidden

ADDING, COPIED = ReplicationState.ADDING, ReplicationState.COPIED
REMOVING, CONFLICT = ReplicationState.REMOVING, ReplicationState.CONFLICT

NOT_RECEIVED = "the standby has not received the subscription yet"
NAME_TAKEN = "the standby has a local subscription with this name: delete that one, or leave the name out of the policy"
LACKS_FILTERS = (
    "the standby does not support filters or their replacement, or has a local subscription with this name: upgrade "
    "the standby and raise its feature level, or delete that subscription"
)
LACKS_CONTROLS = (
    "the standby does not support pauses and limits such as these, so its consumers would ignore them: upgrade the "
    "standby and raise its feature level, or remove them"
)
LACKS_MESSAGES = (
    "the standby has deleted messages that the subscription may still need: wait until its consumers have acknowledged "
    "all messages that were published before it became replicated"
)


class Definition(NamedTuple):
    """A replicated subscription as one cluster describes it to the other.

    Attributes:
        is_new: Whether the other cluster has never confirmed that it has a copy.
        key_ordered: The key order of a queue, or None if none is stored.
    """

    name: str
    replication_id: int
    type: SubscriptionType
    is_new: bool
    is_protected: bool
    key_ordered: bool | None = None
    where: Filter = ()
    former_filters: tuple[Filter, ...] = ()
    controls: DeliveryControls = NO_CONTROLS


class Definitions(NamedTuple):
    """The primary's part of an exchange. `removed` names the subscriptions whose copies have to be deleted."""

    subscriptions: Sequence[Definition]
    removed: Collection[str]


def definitions(listing: Listing) -> Definitions:
    kept = [one for one in listing.replicated.values() if one.geo.state is not REMOVING]
    removed = [name for name, one in listing.replicated.items() if one.geo.state is REMOVING]
    removed += [one.name.removeprefix(SHADOW_PREFIX) for one in listing.orphans]
    return Definitions([_definition(one) for one in kept], removed)


def _definition(one: Replicated) -> Definition:
    is_protected = one.geo.is_protected or one.geo.marks == ()
    record, is_new = one.record, one.geo.state is not COPIED
    key_ordered = record.is_key_ordered if record.key_order_changes else None
    settings = key_ordered, record.where, record.former_filters, record.controls
    return Definition(record.name, one.geo.replication_id, record.type, is_new, is_protected, *settings)


def _copy_of(topic: TopicRecord, theirs: Definition) -> SubscriptionRecord:
    return _with_controls_of(new_record(topic.topic, theirs.name, theirs.type, theirs.where), theirs)


def _with_controls_of(record: SubscriptionRecord, theirs: Definition) -> SubscriptionRecord:
    record = replace(record, controls=record.controls.followed_by(theirs.controls))
    if record.controls.needs_queue and record.type is SubscriptionType.UNDECIDED:
        record = replace(record, type=SubscriptionType.QUEUE)  # A stream would ignore the limits.
    return record


def _has_same_effect(one: DeliveryControls, other: DeliveryControls, now_us: int) -> bool:
    return replace(one.at(now_us), changes=0) == replace(other.at(now_us), changes=0)


def _with_filters_of(record: SubscriptionRecord, theirs: Definition) -> SubscriptionRecord:
    if (record.where, record.former_filters) == (theirs.where, theirs.former_filters):
        return record
    changes = record.filter_changes + 1
    return replace(record, where=theirs.where, former_filters=theirs.former_filters, filter_changes=changes)


def releases(listing: Listing) -> list[RecordChanges]:
    """Returns the changes that make all subscriptions local, for a topic that is no longer replicated."""
    return [*(one.made_local() for one in listing.replicated.values()), *({one.name: None} for one in listing.orphans)]


def protection(listing: Listing, selection: Selection, *, is_primary: bool) -> dict[str, str]:
    """Returns for each replicated subscription why it could skip messages after a failover, or "" if it could not."""
    geos = {name: one.geo for name, one in listing.replicated.items()}
    if not is_primary:
        # A local subscription may stand in for one of the primary's, whose unacknowledged messages it would skip.
        local = {} if selection.topic.purpose is TopicPurpose.SCHEDULE else listing.local
        taken = {name: NAME_TAKEN for name, one in local.items() if selection.wants(one)}
        return taken | {
            name: LACKS_MESSAGES if geo.is_copy and not geo.is_protected else "" for name, geo in geos.items()
        }
    wanted = [one for one in listing.records.values() if selection.wants(one)]
    return {one.name: _why_unprotected(one, geos.get(one.name)) for one in wanted}


def _why_unprotected(record: SubscriptionRecord, geo: GeoSubscription | None) -> str:
    if geo is not None and geo.state is CONFLICT:
        return LACKS_FILTERS if record.where or record.filter_changes else NAME_TAKEN
    if geo is None or geo.state is not COPIED or geo.exchanged_controls != record.controls.changes:
        return NOT_RECEIVED
    if geo.lacks_controls:
        return LACKS_CONTROLS
    return "" if geo.is_protected else LACKS_MESSAGES


def with_outputs(stored: tuple[str, ...], named: Iterable[str]) -> tuple[str, ...]:
    """Returns a subscription's stored output topics, followed by the others that its consumers have named."""
    return (*stored, *(topic for topic in named if topic not in stored))


# --- the primary ---


class Primary(NamedTuple):
    """The primary's decisions about one listing."""

    listing: Listing
    selection: Selection
    term: int
    new_id: Callable[[], int]
    now_us: int = 0

    def own_changes(self, passed: Container[tuple[int, int]]) -> Iterator[RecordChanges]:
        """Yields the changes that need no exchange.

        Args:
            passed: The marks that subscriptions have passed, as (replication id, shard).
        """
        for orphan in self.listing.orphans:
            name = orphan.name.removeprefix(SHADOW_PREFIX)
            is_replaced = name in self.listing.local and self.selection.wants(self.listing.local[name])
            if orphan.geo is not None and orphan.geo.term != self.term and not is_replaced:
                yield {orphan.name: None}
        yield from (self._added(record) for record in self.listing.local.values() if self.selection.wants(record))
        shards = {shard.shard_id for shard in self.selection.topic.shards}
        for one in self.listing.replicated.values():
            geo, is_wanted = one.geo, self.selection.wants(one.record)
            left = tuple(m for m in geo.marks or () if m[0] in shards and (geo.replication_id, m[0]) not in passed)
            if is_wanted and geo.state is REMOVING:
                yield self._added(one.record)  # The standby may already have deleted its copy.
            elif not is_wanted and geo.state is not REMOVING:
                yield one.changed(replace(geo, state=REMOVING))
            elif geo.marks and left != geo.marks:
                yield one.changed(replace(geo, marks=left))

    def output_changes(self, outputs: Mapping[int, Sequence[str]]) -> Iterator[RecordChanges]:
        """Yields the changes that store the output topics that consumers have named, given by replication id."""
        for one in self.listing.replicated.values():
            named = outputs.get(one.geo.replication_id, ())
            if len({*one.geo.outputs, *named}) <= OUTPUTS_MAX and not {*named} <= {*one.geo.outputs}:
                yield one.changed(replace(one.geo, outputs=with_outputs(one.geo.outputs, named)))

    def _added(self, record: SubscriptionRecord) -> RecordChanges:
        outputs = () if record.geo is None else record.geo.outputs
        return with_shadow(record, GeoSubscription(self.new_id(), ADDING, term=self.term, outputs=outputs))

    def unmarked(self) -> list[Replicated]:
        """Returns the unprotected subscriptions for which the ends of the shards have to be marked."""
        copied = [one for one in self.listing.replicated.values() if one.geo.state is COPIED]
        return [one for one in copied if not one.geo.is_protected and one.geo.marks is None]

    @property
    def is_exchanged(self) -> bool:
        """Whether the first exchange of this term is complete."""
        return self.listing.link is not None and self.listing.link.exchange.term >= self.term

    @property
    def needs_exchange(self) -> bool:
        geos = [one.geo for one in self.listing.replicated.values()]
        has_news = any(geo.state in (ADDING, REMOVING) or (geo.marks == () and not geo.is_protected) for geo in geos)
        copied = [one for one in self.listing.replicated.values() if one.geo.state is COPIED]
        has_news = has_news or any(one.record.is_key_ordered != one.geo.exchanged_key_order for one in copied)
        has_news = has_news or any(
            one.record.controls.changes != one.geo.exchanged_controls or one.geo.lacks_controls for one in copied
        )
        return has_news or bool(self.listing.orphans) or not self.is_exchanged

    def exchanged(self, theirs: Mapping[str, Definition], conflicts: Container[str]) -> Iterator[RecordChanges]:
        """Yields the changes after the standby has applied `definitions(listing)`.

        Args:
            theirs: The standby's replicated subscriptions.
            conflicts: The names that the standby's local subscriptions have.
        """
        yield from ({orphan.name: None} for orphan in self.listing.orphans)
        for name, one in self.listing.replicated.items():
            geo, copy = one.geo, theirs.get(name)
            if geo.state is REMOVING:
                yield one.made_local()
            elif copy is not None and copy.replication_id == geo.replication_id and copy.where != one.record.where:
                if geo.state is not CONFLICT:
                    yield one.changed(replace(geo, state=CONFLICT))
            elif copy is not None and copy.replication_id == geo.replication_id:
                after = replace(geo, state=COPIED, is_protected=geo.is_protected or copy.is_protected)
                after = replace(
                    after,
                    exchanged_key_order=one.record.is_key_ordered,
                    exchanged_controls=one.record.controls.changes,
                    lacks_controls=not _has_same_effect(one.record.controls, copy.controls, self.now_us),
                )
                if after != geo:
                    yield one.changed(replace(after, marks=None if after.is_protected else geo.marks))
            elif geo.state is COPIED:
                yield self._added(one.record)
            elif (name in conflicts or one.record.where) and geo.state is not CONFLICT:
                yield one.changed(replace(geo, state=CONFLICT))
        if not self.is_exchanged and self.listing.link is not None:
            unknown = [one for name, one in theirs.items() if name not in self.listing.replicated]
            yield from map(self._adopted, unknown)
            if not unknown:
                yield {LINK: replace(self.listing.link, exchange=Exchange(self.term))}

    def _adopted(self, theirs: Definition) -> RecordChanges:
        record = self.listing.local.get(theirs.name) or _copy_of(self.selection.topic, theirs)
        if not self.selection.wants(record):
            return with_shadow(record, GeoSubscription(theirs.replication_id, REMOVING, term=self.term))
        if not theirs.is_new or record.where != theirs.where:
            return self._added(record)
        return with_shadow(record, GeoSubscription(theirs.replication_id, COPIED, term=self.term, is_copy=True))


# --- the standby ---


def is_outdated(stored: Exchange, term: int, listed_after: int, listed_before: int) -> bool:
    """Returns whether a request may be older than one that the standby has applied, and could therefore undo it."""
    is_same = stored == Exchange(term, listed_before)
    return not is_same and (term, listed_after) < (stored.term, stored.revision)


def standby_changes(listing: Listing, topic: TopicRecord, sent: Definitions) -> Iterator[RecordChanges]:
    """Yields the changes that make the standby's records match the primary's."""
    theirs = {one.name: one for one in sent.subscriptions}
    taken = set(conflicts(listing, topic, sent))
    created = [
        one
        for name, one in theirs.items()
        if one.is_new and name not in taken and _id_of(listing, name) != one.replication_id
    ]
    replaced = {one.name for one in created}
    for one in created:
        geo = GeoSubscription(one.replication_id, COPIED, is_copy=True)
        # The cursor of a schedule topic is never replaced, because it records what was published or cancelled.
        kept = listing.records.get(one.name) if topic.purpose is TopicPurpose.SCHEDULE else None
        yield with_shadow(kept or _copy_of(topic, one), geo)
    for orphan in listing.orphans:
        if orphan.name.removeprefix(SHADOW_PREFIX) not in replaced:
            yield {orphan.name: None}
    # A group's subscription from an earlier replication would bring back a group that the primary has deleted since.
    yield from ({name: None} for name in listing.local if name.startswith(GROUP_PREFIX) and name not in theirs)
    for name, own in listing.replicated.items():
        if name in replaced:
            continue
        if name in sent.removed:
            yield own.deleted()
        elif name in theirs and theirs[name].replication_id == own.geo.replication_id:
            # The standby stores what its response says, because the primary does not send the same news back.
            is_protected = _definition(own).is_protected or theirs[name].is_protected
            after = replace(own.geo, state=COPIED, is_protected=is_protected)
            record = _with_controls_of(own.record, theirs[name])
            after = replace(after, exchanged_controls=record.controls.changes, lacks_controls=False)
            record = replace(record, geo=after)
            record = _with_filters_of(record, theirs[name])
            if (order := theirs[name].key_ordered) is not None:
                record = replace(record.with_key_order(order), geo=replace(after, exchanged_key_order=order))
            if record != own.record:
                yield {name: record}
        elif own.geo.state is REMOVING:
            yield own.made_local()


def conflicts(listing: Listing, topic: TopicRecord, sent: Definitions) -> list[str]:
    """Returns the primary's subscriptions whose names belong to local subscriptions of the standby.

    The subscription of a schedule topic is created with the topic, so it becomes the copy of the primary's one. The
    hidden subscription of a Kafka group is left from an earlier replication and has no consumers, so it is replaced.
    """
    is_schedule = topic.purpose is TopicPurpose.SCHEDULE
    taken = [one.name for one in sent.subscriptions if one.name in listing.local]
    return [name for name in taken if not is_schedule and not is_hidden(name)]


def _id_of(listing: Listing, name: str) -> int:
    return listing.replicated[name].geo.replication_id if name in listing.replicated else 0


def has_deleted_messages(topic: TopicRecord, offsets: Mapping[int, tuple[int, int]]) -> bool:
    """Returns whether any message of the topic was ever deleted, given each shard's start and end offset."""
    for shard in topic.shards:
        if any(parent not in offsets for parent in shard.parents):
            return True
        if offsets[shard.shard_id][0] > max((offsets[parent][1] for parent in shard.parents), default=0):
            return True
    return False
