"""The JSON objects in a store: the description of a topic, and the file that identifies the cluster."""

import json

from google.protobuf import json_format

from magnetar.tier.names import TopicFolder, parse_name
from magnetar.tier.objects import DamagedObject
from magnetar.tier.store import ObjectStore
from magnetar.v1.tier_pb2 import ArchiveDescription

DESCRIPTION_BYTES_MAX = 64 << 20


def encode_description(description: ArchiveDescription) -> bytes:
    return json_format.MessageToJson(description, preserving_proto_field_name=True, sort_keys=True).encode()


def decode_description(data: bytes) -> ArchiveDescription:
    """Decodes a description, ignoring the fields of newer versions. Raises DamagedObject."""
    try:
        description = json_format.Parse(data, ArchiveDescription(), ignore_unknown_fields=True)
    except (json_format.ParseError, ValueError, TypeError, RecursionError) as error:
        raise DamagedObject(f"the archived topic description cannot be parsed: {str(error)[:200]}") from None
    if not description.topic.topic or not description.topic.shards:
        raise DamagedObject("the archived topic description names no topic or no shards")
    return description


async def description_numbers(store: ObjectStore, folder: TopicFolder) -> list[int]:
    """Returns the numbers of a topic's descriptions, oldest first. Raises StoreUnavailable."""
    listing = store.list(folder.descriptions_prefix)
    return sorted({name.number async for found in listing if (name := parse_name(found.name))})


async def read_description(store: ObjectStore, folder: TopicFolder, number: int) -> ArchiveDescription:
    """Reads one description. Raises StoreError or DamagedObject."""
    return decode_description(await store.read(folder.description(number), 0, DESCRIPTION_BYTES_MAX))


def encode_cluster(cluster: str, store_id: str) -> bytes:
    return json.dumps({"format": 1, "cluster": cluster, "store_id": store_id}).encode()
