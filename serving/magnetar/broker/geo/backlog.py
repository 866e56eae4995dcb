"""Adds up what the shards of a namespace have not yet sent to the peer, and derives health findings from it.

A shard whose state is not known is counted as unknown, and never as a shard without a backlog.
"""

import hashlib
from collections.abc import Iterable, Mapping, Sequence

from magnetar.broker.health.checks import Finding
from magnetar.broker.stats.idle_description import bytes_above
from magnetar.catalog.geo_topics import topic_origin
from magnetar.managed_log.cursors.cursor import Cursor
from magnetar.metadata.model.geo_records import GeoNamespace
from magnetar.metadata.model.records import Segment, TopicRecord
from magnetar.shard.geo.ack_report import unreported_count
from magnetar.v1 import geo_status_pb2 as pb
from magnetar.wire.names import LINK, SHADOW_PREFIX

BEHIND_S = 300.0
"""A higher lag is a notice of `cluster health`."""

FAR_BEHIND_S = 3600.0
"""A higher lag is a problem, unless an operator has paused the link."""

TEXT_LENGTH_MAX = 1_000
NAMES_MAX = 20


def unknown_shard() -> pb.GeoShardStatus:
    return pb.GeoShardStatus(backlog=pb.GeoBacklog(unknown_shards=1))


def closed_shard(
    cursors: Mapping[str, Cursor], link_id: int, chain: Sequence[Segment], now_us: int
) -> pb.GeoShardStatus:
    """Describes a closed shard by its stored cursors and segments.

    No message is read, so the lag is the age of the segment in which the backlog begins.
    """
    link = cursors.get(LINK)
    floor = link.floor if link is not None and link.subscription_id == link_id else 0
    unsent = [segment for segment in chain if segment.messages and segment.end_offset > floor]
    backlog = pb.GeoBacklog()
    if unsent:
        backlog.messages = sum(min(segment.messages, segment.end_offset - floor) for segment in unsent)
        backlog.bytes = sum(bytes_above(segment, floor) for segment in unsent)
        backlog.lag_s = max(0, now_us - (unsent[0].first_time_us or now_us)) / 1e6
    for name, shadow in cursors.items():
        if name.startswith(SHADOW_PREFIX) and (cursor := cursors.get(name.removeprefix(SHADOW_PREFIX))) is not None:
            backlog.acks += unreported_count(cursor, shadow)
    return pb.GeoShardStatus(backlog=backlog)


def unreviewed_count(group_shards: Iterable[int], reports: Sequence[pb.ReportGeoResponse]) -> int:
    """Counts the shards of Kafka groups whose commits no broker has accounted for.

    A broker that cannot tell may own any of them. Counting them would then make `geo wait` fail for as long as it runs.
    """
    if not all(report.HasField("reviewed") for report in reports):
        return 0
    return len(set(group_shards).difference(*(report.reviewed.shard_ids for report in reports)))


def total(backlogs: Iterable[pb.GeoBacklog]) -> pb.GeoBacklog:
    found = pb.GeoBacklog()
    for one in backlogs:
        found.messages += one.messages
        found.bytes += one.bytes
        found.lag_s = max(found.lag_s, one.lag_s)
        found.acks += one.acks
        found.definitions += one.definitions
        found.unknown_shards += one.unknown_shards
    return found


def topic_status(
    topic: str, shards: Sequence[pb.GeoShardStatus], conflict: str, unprotected: Sequence[str]
) -> pb.GeoTopicStatus:
    """Combines a topic's shards. `conflict` says why the records stop the whole topic, or is empty."""
    worst = max(shards, key=lambda one: (one.is_stopped, bool(one.problem)), default=pb.GeoShardStatus())
    return pb.GeoTopicStatus(
        topic=topic,
        backlog=total(one.backlog for one in shards),
        problem=(conflict or worst.problem)[:TEXT_LENGTH_MAX],
        is_stopped=bool(conflict) or worst.is_stopped,
        unprotected=unprotected[:NAMES_MAX],
    )


def direction_of(record: GeoNamespace, topics: Sequence[pb.GeoTopicStatus], count: int) -> pb.GeoDirection:
    """Combines a namespace's topics, and lists the `count` topics that most need attention."""

    def urgency(one: pb.GeoTopicStatus) -> tuple[float, ...]:
        left = one.backlog
        return (
            one.is_stopped,
            bool(one.unprotected),
            bool(one.problem),
            left.unknown_shards,
            left.lag_s,
            left.acks + left.definitions,
        )

    return pb.GeoDirection(
        backlog=total(one.backlog for one in topics),
        topic_count=len(topics),
        topics=sorted(topics, key=urgency, reverse=True)[:count],
        is_paused=record.is_paused,
    )


def pairs_digest(instance: str, topics: Iterable[TopicRecord]) -> bytes:
    pairs = (b"".join(sorted((topic_origin(instance, topic), topic.geo.peer_origin))) for topic in topics)
    return hashlib.sha256(b"".join(sorted(pairs))).digest()


def count_unpaired(outgoing: pb.GeoDirection, incoming: pb.GeoDirection) -> None:
    """Counts a definition as unsent if a cluster has not noticed yet that the other has lost or replaced a topic."""
    agree = outgoing.pairs == incoming.pairs if incoming.pairs else outgoing.topic_count == incoming.topic_count
    if not (agree or outgoing.backlog.definitions or incoming.backlog.definitions):
        outgoing.backlog.definitions = 1


def findings_of(record: GeoNamespace, sent: pb.GeoDirection) -> tuple[list[Finding], list[Finding]]:
    """Returns the problems and the notices about what this cluster sends."""
    namespace, lag_s = record.namespace, sent.backlog.lag_s
    problems = [
        Finding(f"topic {one.topic} is not being sent to {record.peer}: {one.problem}", topic=one.topic)
        for one in sent.topics
        if one.is_stopped
    ]
    notices = [
        Finding(
            f"subscriptions of topic {one.topic} could skip messages after a failover: see "
            f"`magnetar geo status {namespace}`",
            topic=one.topic,
        )
        for one in sent.topics
        if one.unprotected
    ]
    if record.is_paused:
        notices.append(
            Finding(f"sending {namespace} to {record.peer} is paused: run `magnetar geo resume {namespace}`")
        )
    elif lag_s > BEHIND_S:
        behind = (
            f"{record.peer} is {lag_s / 60:.0f} minutes behind in {namespace}: see `magnetar geo status {namespace}`"
        )
        (problems if lag_s > FAR_BEHIND_S else notices).append(Finding(behind))
    return problems, notices


def stopped_at_peer(record: GeoNamespace, received: pb.GeoDirection, sent: pb.GeoDirection) -> list[Finding]:
    """Returns a problem for each topic that the peer has stopped sending, unless this cluster has stopped it too."""
    reported = {one.topic for one in sent.topics if one.is_stopped}
    return [
        Finding(f"{record.peer} has stopped sending topic {one.topic}: {one.problem}", topic=one.topic)
        for one in received.topics
        if one.is_stopped and one.topic not in reported
    ]
