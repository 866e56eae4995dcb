"""Tells the ids of a topic's retired shards from the shard ids of another cluster.

A topic's record names each retired shard as the parent of a reshard, but keeps only the recent reshards. If some are
missing, the *range* of an id decides. The plain ids form one range, and each cluster with a peer has another (see
`shard/geo/identity.py`). The record therefore also keeps the last reshard of each range.

Pure: this module does no I/O.
"""

from collections.abc import Iterable, Sequence

from magnetar.metadata.model.records import Reshard, TopicRecord

PLAIN_IDS_END = 10**13
RANGE_IDS = 10**8
OLDER_RESHARDS_MAX = 32


def shard_ids(topic: TopicRecord) -> set[int]:
    """Returns the ids of the topic's shards, and of the deleted shards that its record still names."""
    return _parents(topic.cuts).union(*((shard.shard_id, *shard.parents) for shard in topic.shards))


def kept_reshards(reshards: Sequence[Reshard], recent: int) -> tuple[Reshard, ...]:
    """Returns this number of recent reshards, after the older ones that are the last of a range."""
    kept = list(reshards[-recent:])
    for older in reversed(reshards[:-recent]):
        if not _ranges(_parents([older])) <= _ranges(_parents(kept)):
            kept.insert(0, older)
    return tuple(kept[-recent - OLDER_RESHARDS_MAX :])


def never_had(topic: TopicRecord, ids: Iterable[int]) -> list[int]:
    """Returns the ids that belong to no current or retired shard of the topic."""
    known = shard_ids(topic)
    retired = _parents(topic.cuts) - {shard.shard_id for shard in topic.shards}
    additions = {shard.born_epoch for shard in topic.shards if shard.added}
    # Each of these changes adds one to the epoch. A restore, which can lose shards, adds more.
    is_complete = topic.layout_epoch == 1 + len(topic.cuts) + len(retired) + len(additions)
    forgotten = set() if is_complete else _ranges(known)
    return [one for one in ids if one not in known and forgotten.isdisjoint(_ranges([one]))]


def why_foreign(topic: TopicRecord, ids: Iterable[int]) -> str:
    """Returns why a position with these shards means nothing in a topic that is or was replicated, or ""."""
    if not topic.geo.peer_origins or not (foreign := never_had(topic, ids)):
        return ""
    return (
        "the position refers to a shard that the topic never had in this cluster: use a time, or a `message.id` from "
        f"this cluster (topic=`{topic.topic}` shard=`{foreign[0]}`)"
    )


def _parents(reshards: Iterable[Reshard]) -> set[int]:
    return {parent.shard_id for reshard in reshards for parent in reshard.parents}


def _ranges(ids: Iterable[int]) -> set[int]:
    return {0 if one < PLAIN_IDS_END else one // RANGE_IDS for one in ids}
