"""Tells automatic balancing, which runs in a bookie, how long the policies of topics keep segments on bookies."""

from magnetar.catalog.placement import TOPICS_PER_PAGE
from magnetar.catalog.policy import rules_of
from magnetar.catalog.policy_records import PolicyRecords
from magnetar.metadata import listing
from magnetar.metadata.model.codec import decode_topic
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import MetadataStore


async def segment_lifetimes(store: MetadataStore, keyspace: Keyspace) -> dict[int, int]:
    """Returns the age in microseconds at which segments are deleted or evicted, for each shard that has such an age."""
    policies, found = await PolicyRecords(store, keyspace).all(), {}
    async for item in listing.items(store, keyspace.topics_prefix(), page_keys=TOPICS_PER_PAGE):
        topic = decode_topic(item.value)
        rules = rules_of(topic, policies)
        # The TTL only acknowledges messages, which retention may keep for longer.
        ages = [age_us] if (age_us := rules.retention_us or rules.ttl_us) else []
        if rules.offload_after_us is not None:
            ages.append(max(rules.offload_after_us, rules.local_retention_us))
        if ages:
            found.update({shard.shard_id: min(ages) for shard in topic.shards})
    return found
