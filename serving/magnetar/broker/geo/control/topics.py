"""Decides how a topic's record changes when it is compared with the record of the peer's topic of the same name.

1. A topic is linked if its namespace is replicated and its policy does not leave it out. This needs no peer.
2. A linked topic that exists in only one cluster is created in the other, unless it is stale (`stale_copies.py`).
3. The standby's topic takes over the retention, replication settings and placement of keys of the primary's topic.
4. Two linked topics without a conflict are paired. If the peer's topic has a new origin, the link starts again at the
   earliest message.
5. A topic that is left out stays in the state LEAVING until the peer has unlinked its topic, too. If it could be
   deleted before that, step 2 would create it again.

A returned record that is WAITING or PAIRED but has no `link_id` needs a new link.

Pure: this module does no I/O.
"""

from collections.abc import Mapping
from dataclasses import dataclass, fields, replace

from magnetar.broker.geo.control import stale_copies
from magnetar.catalog.geo_topics import USED_BY_PULSAR, divergence_causes, wants_link
from magnetar.catalog.layout import SHARDS_MAX, even_ranges, open_shards
from magnetar.catalog.policy import policy_of
from magnetar.metadata.model.geo_records import GeoMode, GeoNamespace
from magnetar.metadata.model.records import (
    Exclusivity,
    GeoPolicy,
    LayoutShard,
    LinkState,
    Policy,
    RetentionPolicy,
    ShardState,
    TopicPurpose,
    TopicRecord,
)

ORIGINS_KEPT = 8
_LINKED = (LinkState.WAITING, LinkState.PAIRED)


@dataclass(frozen=True, slots=True)
class Definition:
    """A topic in one cluster.

    Attributes:
        is_included: Whether the topic is linked, or is about to be linked.
        applied: The topic's effective policy in that cluster.
        has_messages: Whether the topic retains messages. It is determined only on request.
        has_held: Whether scheduled messages wait in a topic with `held_before_us`. It is not sent to the peer.
    """

    record: TopicRecord
    origin: bytes
    is_included: bool
    applied: Policy
    has_messages: bool = False
    has_held: bool = False


def is_included(
    record: TopicRecord, namespace: GeoNamespace | None, policies: Mapping[str, Policy], source: TopicRecord | None
) -> bool:
    """Returns whether the topic should be linked. Only the primary can end the replication of a paired topic."""
    is_bound = namespace is not None and not namespace.is_primary and record.geo.state is LinkState.PAIRED
    return is_bound or wants_link(record, policies, source)


def attached(own: Definition, namespace: GeoNamespace, now_us: int) -> TopicRecord:
    """Returns the record after step 1. Becoming the standby also ends exclusive access, which would block the link."""
    record = own.record
    if not namespace.is_enabled:
        return _unlinked(record, LinkState.OFF)
    if not own.is_included:
        return _unlinked(record, LinkState.LEAVING) if record.geo.is_linked else record
    if record.exclusivity.is_exclusive and not namespace.is_primary and not namespace.is_restored:
        record = replace(record, exclusivity=Exclusivity(max(record.exclusivity.epoch + 1, now_us)))
    return _linked(record)


def _linked(record: TopicRecord) -> TopicRecord:
    return record if record.geo.state in _LINKED else replace(record, geo=replace(record.geo, state=LinkState.WAITING))


def _unlinked(record: TopicRecord, state: LinkState) -> TopicRecord:
    return replace(record, geo=replace(record.geo, state=state, link_id=0, conflict=""))


def template_of(peer: Definition, namespace: GeoNamespace, policies: Mapping[str, Policy]) -> TopicRecord | None:
    """Returns the record with which step 2 creates the copy of the peer's topic, or None if there is to be no copy."""
    theirs = peer.record
    if not peer.is_included or not theirs.geo.is_linked or _why_not_copied(theirs):
        return None
    if namespace.is_primary and stale_copies.why_orphaned(theirs, b""):
        return None
    ranges = _partition_ranges(theirs) or even_ranges(min(len(open_shards(theirs)), SHARDS_MAX))
    record = TopicRecord(
        theirs.topic,
        1,
        tuple(LayoutShard(0, first, last, ShardState.OPEN) for first, last in ranges),
        by_use=theirs.by_use,
        policy=Policy(keeping=theirs.policy.keeping, geo=theirs.policy.geo),
        purpose=theirs.purpose,
        source=theirs.source,
        partitions=theirs.partitions,
        kafka_settings=theirs.kafka_settings,
        exact_retention=theirs.exact_retention,
        replication_factor=theirs.replication_factor,
        has_kafka_placement=theirs.has_kafka_placement,
    )
    return (
        _with_policy_geo(record, True, policies)
        if namespace.is_primary
        else _following(record, peer, policies, namespace.mode)
    )


def compared(
    own: Definition, peer: Definition | None, namespace: GeoNamespace, policies: Mapping[str, Policy]
) -> TopicRecord:
    """Returns the record after steps 3 to 5. `own` has passed step 1, and `peer` is None if the peer has no topic."""
    record = own.record
    is_left_out = peer is not None and not peer.is_included
    if record.geo.state in _LINKED and not is_left_out and (stale := _why_stale(own, peer, namespace)):
        return replace(record, geo=replace(record.geo, conflict=stale))
    if peer is not None and not namespace.is_primary:
        record = _at_standby(record, peer, policies, namespace.mode)
    if record.geo.state is LinkState.LEAVING and (peer is None or not (peer.is_included or peer.record.geo.is_linked)):
        return _unlinked(record, LinkState.OFF)
    if record.geo.state not in _LINKED:
        return record
    if peer is None:
        return replace(record, geo=replace(record.geo, state=LinkState.WAITING, conflict=_why_not_copied(record)))
    if (
        peer.record.purpose is TopicPurpose.DEAD_LETTERS
        and record.purpose is None
        and not record.policy.keeping.compacts
    ):
        record = replace(record, purpose=peer.record.purpose, source=peer.record.source)
    return _paired(record, own.origin, peer, conflict_between(record, peer, namespace.mode))


def _why_stale(own: Definition, peer: Definition | None, namespace: GeoNamespace) -> str:
    if peer is None:
        return "" if namespace.is_primary else stale_copies.why_orphaned(own.record, b"")
    primary, standby = (own, peer) if namespace.is_primary else (peer, own)
    return stale_copies.why_orphaned(standby.record, primary.origin) or _why_not_merged(primary, standby)


def _why_not_merged(primary: Definition, standby: Definition) -> str:
    return (
        stale_copies.why_outdated_schedule(primary.record, standby.origin, has_waiting=primary.has_held)
        or stale_copies.why_archived_twice(primary.record, primary.origin, standby.record, standby.origin)
        or stale_copies.why_archived_twice(standby.record, standby.origin, primary.record, primary.origin)
    )


def _at_standby(record: TopicRecord, primary: Definition, policies: Mapping[str, Policy], mode: GeoMode) -> TopicRecord:
    if not primary.is_included:
        is_off = record.geo.state is LinkState.OFF
        return record if is_off else _unlinked(_with_policy_geo(record, False, policies), LinkState.OFF)
    # A topic that is left out here may be unrelated to the primary's topic, so only an operator may include it.
    if record.geo.state is LinkState.OFF and record.geo.peer_origins[-1:] != (primary.origin,):
        return record
    # The policy of a restored primary could delete messages before an operator has saved them.
    is_apart = primary.record.geo.is_diverged or _why_different(record, primary.record)
    return _linked(record if is_apart else _following(record, primary, policies, mode))


def _paired(record: TopicRecord, origin: bytes, peer: Definition, conflict: str) -> TopicRecord:
    link = replace(record.geo, conflict=conflict)
    if link.is_diverged and origin not in peer.record.geo.peer_origins:
        # The peer's topic has never had a message from this topic, so reused offsets cannot mislead it.
        link = replace(link, is_diverged=False, link_id=0)
    if link.peer_origin != peer.origin:
        link = replace(link, state=LinkState.WAITING)
    if conflict or link.is_diverged or not peer.record.geo.is_linked:
        return replace(record, geo=link)
    if link.peer_origins[-1:] != (peer.origin,):
        earlier = [one for one in link.peer_origins if one != peer.origin]
        link_id = 0 if link.peer_origins else link.link_id
        link = replace(
            link,
            link_id=link_id,
            gaps=link.gaps if link_id else (),
            peer_origins=(*earlier, peer.origin)[-ORIGINS_KEPT:],
        )
    return replace(record, geo=replace(link, state=LinkState.PAIRED, held_before_us=0))


def with_hold(before: TopicRecord, after: TopicRecord, namespace: GeoNamespace, now_us: int) -> TopicRecord:
    """Returns `after` with `held_before_us`, if the change takes the standby's schedule topic out of replication."""
    is_leaving = before.geo.state in _LINKED and after.geo.state not in _LINKED and bool(before.geo.peer_origins)
    if not is_leaving or namespace.is_primary or after.purpose is not TopicPurpose.SCHEDULE:
        return after
    return replace(after, geo=replace(after.geo, held_before_us=after.geo.held_before_us or now_us))


# --- policies ---


def _following(record: TopicRecord, primary: Definition, policies: Mapping[str, Policy], mode: GeoMode) -> TopicRecord:
    """Returns the record with the primary's effective retention and replication settings.

    A value that the topic would inherit anyway is not added to its policy. Otherwise the policies of the namespace and
    the cluster would have no effect once this cluster is the primary.
    """
    if record.purpose is TopicPurpose.SCHEDULE:
        return record
    theirs = primary.record
    record = replace(record, kafka_settings=theirs.kafka_settings, exact_retention=theirs.exact_retention)
    record = replace(record, replication_factor=theirs.replication_factor or record.replication_factor)
    record = replace(record, has_kafka_placement=theirs.has_kafka_placement)
    inherited, policy = policy_of(replace(record, policy=Policy()), policies), record.policy
    patterns = inheritable(primary.applied.geo.geo_subscriptions, inherited.geo.geo_subscriptions, mode)
    wanted = replace(primary.applied, geo=GeoPolicy(True, patterns))
    for part, kind in (("keeping", RetentionPolicy), ("geo", GeoPolicy)):
        values = {}
        for name in (one.name for one in fields(kind)):
            value, usual, own, other = (
                getattr(getattr(one, part), name) for one in (wanted, inherited, record.policy, theirs.policy)
            )
            values[name] = value if value != usual or (own is not None and other is not None) else None
        policy = replace(policy, **{part: kind(**values)})  # type: ignore[arg-type]  # the kind belongs to the part
    if None in (record.policy.keeping.ttl_us, theirs.policy.keeping.ttl_us):
        # Which TTL a topic inherits depends on its cleanup.
        policy = replace(policy, keeping=replace(policy.keeping, ttl_us=None))
        if policy_of(replace(record, policy=policy), policies).keeping.ttl_us != wanted.keeping.ttl_us:
            policy = replace(policy, keeping=replace(policy.keeping, ttl_us=wanted.keeping.ttl_us))
    return replace(record, policy=policy)


def inheritable(patterns: str | None, inherited: str | None, mode: GeoMode) -> str | None:
    """Returns the value of `geo_subscriptions` that has the effect of `patterns` where `inherited` is inherited."""
    if patterns is None and inherited is not None:
        return "*" if mode is GeoMode.ONE_WAY else ""
    return patterns


def _with_policy_geo(record: TopicRecord, geo: bool, policies: Mapping[str, Policy]) -> TopicRecord:
    if record.purpose is TopicPurpose.SCHEDULE or policy_of(record, policies).geo.geo == geo:
        return record
    return replace(record, policy=replace(record.policy, geo=replace(record.policy.geo, geo=geo)))


# --- conflicts ---


def conflict_between(record: TopicRecord, peer: Definition, mode: GeoMode) -> str:
    """Returns why a linked topic cannot be replicated to the peer's topic, with the remedy, or "" if it can."""
    topic, theirs = record.topic, peer.record
    if not peer.is_included:
        return (
            "the peer has a topic of this name that is left out of replication: delete that topic, or merge the two "
            f"with `magnetar topics policy {topic} --geo on` at the peer"
        )
    if theirs.geo.is_diverged:
        return (
            f"the peer {divergence_causes(theirs)}, so the two copies may differ: make the cluster "
            f"whose copy you keep the primary, and run `magnetar geo reseed {topic}` at the other"
        )
    return _why_different(record, theirs) or why_not_in_mode(record, mode) or why_not_in_mode(theirs, mode)


def _why_different(own: TopicRecord, peer: TopicRecord) -> str:
    remedy = f"discard the standby's copy with `magnetar geo reseed {own.topic}` there, or set the policy --geo off"
    if (own.purpose is TopicPurpose.SCHEDULE) != (peer.purpose is TopicPurpose.SCHEDULE):
        return f"the topic holds scheduled messages in only one of the clusters: {remedy}"
    cannot_grow = own.partitions != peer.partitions and (own.exclusivity.is_exclusive or peer.exclusivity.is_exclusive)
    if cannot_grow or _partition_ranges(own) != _partition_ranges(peer):
        counts = f"partitions=`{min(own.partitions, peer.partitions)} and {max(own.partitions, peer.partitions)}`"
        return f"the topic was created with different partitions in the two clusters: {remedy} ({counts})"
    return ""


def why_not_in_mode(record: TopicRecord, mode: GeoMode) -> str:
    if record.used_by_pulsar:
        return USED_BY_PULSAR
    if mode is GeoMode.ACTIVE_ACTIVE and record.policy.keeping.compacts:
        return "a compacted topic cannot be replicated active-active: set the policy --geo off for it"
    if mode is GeoMode.ACTIVE_ACTIVE and record.exclusivity.is_exclusive:
        return (
            f"an exclusive topic cannot be replicated active-active: run `magnetar topics share {record.topic}`, or "
            "set the policy --geo off for it"
        )
    return ""


def _why_not_copied(record: TopicRecord) -> str:
    if record.used_by_pulsar:
        return USED_BY_PULSAR
    if len(_partition_ranges(record)) <= SHARDS_MAX:
        return ""
    return (
        f"a topic that got more than {SHARDS_MAX} partitions by splitting cannot be created at the peer: copy it to a "
        "topic that is created with --partitions, and set the policy --geo off for it"
    )


def _partition_ranges(record: TopicRecord) -> list[tuple[int, int]]:
    """Returns the slots of the partitions that were not added later. They determine the numbers of all partitions."""
    shards = record.shards if record.partitions else ()
    return sorted((shard.first_slot, shard.last_slot) for shard in shards if not shard.added)


def why_not_enabled(own: Definition | None, peer: Definition | None, mode: GeoMode) -> str:
    """Returns why a topic prevents this cluster from becoming the primary of its namespace, or ""."""
    if own is None:
        is_copied = peer is not None and peer.is_included
        return _why_not_copied(peer.record) or why_not_in_mode(peer.record, mode) if peer and is_copied else ""
    if not own.is_included:
        return ""
    if peer is None:
        return _why_not_copied(own.record) or why_not_in_mode(own.record, mode)
    if peer.is_included and own.record.partitions != peer.record.partitions:
        return (
            "the topic has different partitions in the two clusters: delete it in one of them, or set the policy --geo "
            f"off for it (here=`{own.record.partitions}` peer=`{peer.record.partitions}`)"
        )
    if not peer.is_included:
        return conflict_between(own.record, peer, mode)
    if _why_different(own.record, peer.record):
        return "the topic is laid out differently in the two clusters: delete it in one, or set the policy --geo off"
    return _why_not_merged(own, peer) or why_not_in_mode(own.record, mode) or why_not_in_mode(peer.record, mode)
