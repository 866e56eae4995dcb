"""Finds topics in a store without the metadata of their cluster. All functions can raise StoreUnavailable."""

import re
from collections.abc import AsyncIterator
from contextlib import suppress
from graphlib import CycleError, TopologicalSorter
from typing import NamedTuple

from magnetar.runtime.bounded import bounded_map
from magnetar.tier.descriptions import description_numbers, read_description
from magnetar.tier.names import TopicFolder, claim_number, claims_prefix, cluster_name, parse_name, topics_prefix
from magnetar.tier.objects import DamagedObject
from magnetar.tier.store import BrowsableStore, ObjectMissing, ObjectStore
from magnetar.tier.survey import ShardObjects, Span
from magnetar.v1.tier_pb2 import ArchiveDescription
from magnetar.wire.names import is_name

IDS_SHOWN = 10


class NotArchived(LookupError):
    """The store has no such topic or description."""


class AmbiguousTopic(LookupError):
    """The store has several topics with this name."""


class DescribedTopic(NamedTuple):
    """A topic's folder with one of its descriptions. `generations` has the shard ids, with ancestors first."""

    folder: TopicFolder
    number: int
    description: ArchiveDescription
    generations: list[list[int]]


async def topic_folders(store: BrowsableStore, topic: str = "", store_id: str = "") -> AsyncIterator[TopicFolder]:
    """Yields the folders of all topics, or only of those with this full name or store id."""
    for cluster in [store_id] if store_id else filter(is_name, await store.folders("")):
        prefix = topics_prefix(cluster)
        paths = [f"{topic}/" if topic else ""]
        for _ in range(0 if topic else 3):
            paths = [f"{path}{name}/" for path in paths for name in await store.folders(prefix + path) if is_name(name)]
        for path in paths:
            for created_us in await numbered_folders(store, prefix + path):
                if await _has_objects(store, folder := TopicFolder(cluster, path[:-1], created_us)):
                    yield folder


async def _has_objects(store: ObjectStore, folder: TopicFolder) -> bool:
    async for found in store.list(folder.prefix):
        if parse_name(found.name):
            return True
    return False


async def has_cluster_file(store: ObjectStore, store_id: str) -> bool:
    try:
        await store.read(cluster_name(store_id), 0, 1)
    except ObjectMissing:
        return False
    return True


async def holds_cluster(store: BrowsableStore, store_id: str) -> bool:
    """Returns whether this is the cluster's store, as opposed to a wrong bucket or an empty mount point.

    The store id is random, so a claim or a description below it can stand in for a lost `cluster.json`. Archived
    messages alone do not count, because an upload may have been in progress when the folder was unmounted.
    """
    if await has_cluster_file(store, store_id):
        return True
    async for found in store.list(claims_prefix(store_id)):
        if claim_number(found.name):
            return True
    async for folder in topic_folders(store, store_id=store_id):
        if await description_numbers(store, folder):
            return True
    return False


async def numbered_folders(store: BrowsableStore, prefix: str) -> list[int]:
    return [int(name) for name in await store.folders(prefix) if re.fullmatch("[0-9]{20}", name)]


async def find_folder(store: BrowsableStore, topic: str, created_us: int | None) -> TopicFolder:
    """Returns the only folder with this name and, if given, creation time. Raises NotArchived or AmbiguousTopic."""
    found = [folder async for folder in topic_folders(store, topic) if created_us in (None, folder.created_us)]
    if not found:
        raise NotArchived(f"the store has no such topic: `magnetar tier list URL` shows its topics (topic=`{topic}`)")
    if len(found) > 1:
        ids = ", ".join(str(folder.created_us) for folder in found[:IDS_SHOWN])
        raise AmbiguousTopic(
            f"the store has {len(found)} topics with this name: choose one by the id that `magnetar tier list URL` "
            f"shows (topic=`{topic}` ids=`{ids}`)"
        )
    return found[0]


async def described(store: ObjectStore, folder: TopicFolder, number: int | None) -> DescribedTopic:
    """Reads a topic's description, by default the newest. Raises NotArchived or DamagedObject."""
    numbers = await description_numbers(store, folder)
    chosen = max(numbers, default=0) if number is None else number
    details = f"(object=`{folder.description(chosen)}` descriptions=`{numbers[-IDS_SHOWN:]}`)"
    try:
        description = await read_description(store, folder, chosen)
        return DescribedTopic(folder, chosen, description, _generations(description))
    except ObjectMissing:
        raise NotArchived(f"the topic has no such description: choose another one {details}") from None
    except DamagedObject as error:
        raise DamagedObject(f"{error}: choose another description {details}") from None


def _generations(description: ArchiveDescription) -> list[list[int]]:
    parents = {shard.shard_id: set(shard.parents) for shard in description.topic.shards}
    order = TopologicalSorter({shard_id: ids & parents.keys() for shard_id, ids in parents.items()})
    with suppress(CycleError):
        order.prepare()
    generations = []
    while ready := order.get_ready():
        generations.append(sorted(ready))
        order.done(*ready)
    if sum(map(len, generations)) != len(description.topic.shards):
        raise DamagedObject("the archived topic description repeats a shard or makes it its own ancestor")
    return generations


async def retained_shards(store: ObjectStore, topic: DescribedTopic) -> list[tuple[ShardObjects, Span]]:
    """Returns the retained objects of each shard, with ancestors first.

    The store is listed in the opposite order, descendants first, because a cluster may still be uploading. A shard
    uploads only after its ancestors have finished uploading. So if a shard's listing has an object, the ancestors'
    listings, which are made afterwards, are complete.
    """

    async def survey(shard_id: int) -> tuple[ShardObjects, Span]:
        shard = await ShardObjects.listed(store, topic.folder, shard_id)
        return shard, await shard.retained()

    found: list[tuple[ShardObjects, Span]] = []
    for generation in reversed(topic.generations):
        found[:0] = await bounded_map(survey, generation)
    return found


SUBJECT_FORMS = ("{}-value", "{}-key", ":.pulsar:{}")
"""The subjects that are archived with a topic, as format strings for its name."""


def subject_form(subject: str, topic: str) -> str:
    """Returns one of SUBJECT_FORMS if the subject is named after the topic, and "" otherwise."""
    # In the namespace that Kafka clients use, subjects are named after the short topic name.
    names = topic, topic.rpartition("/")[2]
    return next((form for form in SUBJECT_FORMS for name in names if subject == form.format(name)), "")
