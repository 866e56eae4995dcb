"""Which topics are replicated, and what cannot be done to them.

A replicated topic has a *link*: a hidden subscription whose consumer sends the messages to the topic of the same name
at the peer. The two topics are *paired* once each has stored the other's *origin*, which identifies one topic in one
cluster. A topic that is deleted and created again has a new origin.

Pure: this module does no I/O.
"""

import hashlib
from collections.abc import Mapping
from dataclasses import replace

from magnetar.catalog.errors import RETRY_AFTER_MS, operation_refused
from magnetar.catalog.internal_topics import is_internal
from magnetar.catalog.policy import policy_of
from magnetar.metadata.model.geo_records import GeoMode, GeoNamespace
from magnetar.metadata.model.records import LinkState, Policy, TopicPurpose, TopicRecord
from magnetar.node.rpc import unavailable
from magnetar.wire.replicated import ORIGIN_BYTES

USED_BY_PULSAR = "a topic that Pulsar's clients have used cannot be replicated: set the policy --geo off for it"


def topic_origin(instance: str, record: TopicRecord) -> bytes:
    """Returns the origin of a topic in the cluster with this instance id."""
    return hashlib.sha256(f"{instance} {record.topic} {record.created_us}".encode()).digest()[:ORIGIN_BYTES]


def wants_link(record: TopicRecord, policies: Mapping[str, Policy], source: TopicRecord | None = None) -> bool:
    """Returns whether the topic's policy includes it in the replication of its namespace.

    A schedule topic is replicated together with its `source`, whatever its own policy says.
    """
    if record.purpose is TopicPurpose.SCHEDULE:
        return source is not None and wants_link(source, policies)
    return not is_internal(record.topic) and bool(policy_of(record, policies).geo.geo)


def why_stopped(record: TopicRecord) -> str:
    """Returns the conflict because of which a replicated topic must neither send nor accept anything, or ""."""
    if record.geo.is_diverged:
        return (
            f"one cluster {divergence_causes(record)}, so the two copies may differ: make the "
            f"cluster whose copy you keep the primary, and run `magnetar geo reseed {record.topic}` at the other"
        )
    return record.geo.conflict


def divergence_causes(record: TopicRecord) -> str:
    """Returns what a cluster may have done if its topic is marked as diverged."""
    apart = "has changed or deleted keys while replication was off, " if record.policy.keeping.compacts else ""
    return f"{apart}has lost messages of the topic or was restored"


def with_gap(record: TopicRecord, shard_id: int, end_offset: int) -> TopicRecord:
    """Returns the record after the link has skipped a batch that ends at this offset."""
    shards = {shard.shard_id for shard in record.shards}
    gaps = {one: end for one, end in record.geo.gaps if one in shards}
    gaps[shard_id] = max(end_offset, gaps.get(shard_id, 0))
    return replace(record, geo=replace(record.geo, gaps=tuple(sorted(gaps.items()))))


def why_incomplete(record: TopicRecord, shard_id: int, start_offset: int) -> str:
    """Returns the problem if a shard that begins at this offset stores a batch that the link has skipped, or ""."""
    if dict(record.geo.gaps).get(shard_id, 0) <= start_offset:
        return ""
    return (
        "the peer lacks a batch that was skipped, which prevents a switch: wait until retention has deleted the batch, "
        f"run `magnetar geo reseed {record.topic}` at the standby, or fail over"
    )


def check_compaction(record: TopicRecord, namespace: GeoNamespace) -> None:
    """Raises RpcError if a replicated topic is compacted although both clusters accept producers."""
    if record.policy.keeping.compacts and namespace.mode is GeoMode.ACTIVE_ACTIVE:
        raise operation_refused(
            "a compacted topic cannot be replicated active-active, because the clusters would keep different values: "
            f"leave the topic out with the policy --geo off, or use another namespace (topic=`{record.topic}`)"
        )


def check_claim(record: TopicRecord, namespace: GeoNamespace) -> None:
    """Raises RpcError if a producer cannot have exclusive access, because the peer accepts producers, too."""
    if record.geo.is_linked and namespace.mode is GeoMode.ACTIVE_ACTIVE:
        raise operation_refused(
            "a topic that is replicated active-active cannot be exclusive: leave it out with the policy --geo off, or "
            f"use another namespace (topic=`{record.topic}`)"
        )


def marked_for_pulsar(record: TopicRecord) -> TopicRecord:
    """Returns the record of a topic that Pulsar's clients use. Raises RpcError if the topic is replicated.

    Pulsar's message ids and schema versions would mean other things at the peer.
    """
    if record.geo.is_linked and not record.used_by_pulsar:
        raise operation_refused(
            "Pulsar's clients cannot use a geo-replicated topic: leave it out with the policy --geo off, or use "
            f"another namespace (topic=`{record.topic}`)"
        )
    return replace(record, used_by_pulsar=True)


def check_change(
    before: TopicRecord, after: TopicRecord, namespace: GeoNamespace | None, policies: Mapping[str, Policy]
) -> None:
    """Raises RpcError if replication does not allow a user to make this change to a topic."""
    if before.purpose is TopicPurpose.SCHEDULE and after.policy.geo != before.policy.geo:
        raise operation_refused(
            f"scheduled messages are replicated together with their topic: set the policy of {before.source} instead"
        )
    if namespace is None or _copied(before) == _copied(after):
        return
    if before.geo.is_linked and not namespace.is_primary:
        raise operation_refused(
            "the retention and replication settings of a replicated topic follow the primary: change them at "
            f"{namespace.peer} (topic=`{before.topic}`)"
        )
    if wants_link(after, policies):
        check_compaction(after, namespace)
        if after.used_by_pulsar:
            raise operation_refused(f"{USED_BY_PULSAR} (topic=`{after.topic}`)")


def _copied(record: TopicRecord) -> object:
    return record.policy.keeping, record.policy.geo, record.kafka_settings, record.replication_factor


def check_deletable(record: TopicRecord, *, is_wanted: bool) -> None:
    """Raises RpcError while the peer still replicates the topic, because the peer would create the topic again.

    Args:
        is_wanted: Whether the namespace and the topic's policy still ask for replication.
    """
    if record.geo.state is LinkState.OFF:
        return
    if is_wanted:
        name = record.source if record.purpose is TopicPurpose.SCHEDULE else record.topic
        raise operation_refused(
            f"the topic is replicated: run `magnetar topics policy {name} --geo off` at the primary, then delete the "
            f"topic in each cluster (topic=`{record.topic}`)"
        )
    raise unavailable(
        "the peer has not yet confirmed that the topic is no longer replicated: try again, or run `magnetar geo "
        f"disable` if the peer is gone (topic=`{record.topic}`)",
        retry_after_ms=RETRY_AFTER_MS,
    )
