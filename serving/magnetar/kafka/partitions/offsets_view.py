"""Decides when the name `__consumer_offsets` stands for the read-only view of the groups' commits.

Each partition of the view is a shard of the internal topic of groups, and `groups/offsets_reader.py` reads it. A topic
of the same name, which a client can create explicitly, hides the view. The requests that create, change and delete
topics therefore treat the view as an absent topic.

Clients find the view only by its name. If it were in the list of all topics, librdkafka would deliver it to consumers
that subscribe by pattern.
"""

from magnetar.broker_api.api import BrokerApi
from magnetar.catalog.internal_topics import KAFKA_GROUP_SHARDS, KAFKA_GROUPS, OFFSETS_VIEW
from magnetar.metadata.model.records import TopicRecord

READ_ONLY = f"{OFFSETS_VIEW} is a read-only view of the commits of consumer groups: use another topic"


def view_name(broker: BrokerApi) -> str:
    """Returns the full name to which the permissions for the view refer."""
    return f"{broker.settings.kafka_namespace}/{OFFSETS_VIEW}"


async def is_view(broker: BrokerApi, name: str) -> bool:
    """Returns whether a name without its namespace refers to the view. Raises MetadataUnavailable."""
    return name == OFFSETS_VIEW and not await broker.topics.exists(view_name(broker))


async def viewed_topic(broker: BrokerApi) -> TopicRecord:
    """Returns the topic whose shards are the view's partitions. Raises RpcError or MetadataUnavailable."""
    return await broker.topics.get_or_create_internal(KAFKA_GROUPS, KAFKA_GROUP_SHARDS)


def view_notices(broker: BrokerApi) -> list[str]:
    """Returns a health notice if a topic hides the view."""
    if not broker.topics.is_known(view_name(broker)):
        return []
    return [
        f"the topic {view_name(broker)} hides the view of the same name, so lag monitors such as Burrow see no groups: "
        "if nothing else uses the topic, delete it and restart the monitors"
    ]
