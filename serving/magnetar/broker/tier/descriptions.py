"""Prepares a shard's uploads: checks that its ancestors are archived, and keeps the topic's description up to date.

A *description* is an object in the store with a topic's metadata, from which the topic can be read or restored. A
shard's *ancestors* are the shards that it replaced in splits and merges.

Descriptions are numbered. A broker reads the newest description, then the metadata, and creates the description with
the next number only if no other broker has created it meanwhile. A higher number therefore never has older metadata,
whatever the brokers' clocks say.
"""

from contextlib import suppress
from dataclasses import replace

from magnetar.catalog.layout import shard_of
from magnetar.catalog.policy import policy_of
from magnetar.catalog.policy_records import PolicyRecords
from magnetar.managed_log.errors import UploadBlocked
from magnetar.managed_log.offloading import is_fully_archived
from magnetar.managed_log.tier_access import TierAccess
from magnetar.metadata import listing
from magnetar.metadata.cluster.linearizable import compare_with_present
from magnetar.metadata.model.codec import decode_shard, decode_topic, encode_policy, encode_topic, parse_record
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import Scaling, ShardRecord, TopicRecord
from magnetar.metadata.model.schema_codec import decode_subject_version
from magnetar.metadata.store import MetadataStore, absent, unchanged
from magnetar.schema_registry.subjects import to_key
from magnetar.shard.subscriptions.lineage import ancestors
from magnetar.tier.descriptions import description_numbers, encode_description, read_description
from magnetar.tier.discovery import SUBJECT_FORMS
from magnetar.tier.names import TopicFolder
from magnetar.tier.objects import DamagedObject
from magnetar.v1 import schemas_pb2
from magnetar.v1.tier_pb2 import ArchiveDescription

WRITE_ATTEMPTS = 4


class UploadPreparation:
    """Prepares the uploads of a broker's shards.

    Schema subjects in the namespace `kafka_namespace` have no namespace prefix.
    """

    def __init__(self, tier: TierAccess, metadata: MetadataStore, keyspace: Keyspace, kafka_namespace: str) -> None:
        self._tier = tier
        self._metadata = metadata
        self._keyspace = keyspace
        self._kafka_namespace = kafka_namespace

    async def prepare(self, shard: ShardRecord) -> TopicFolder:
        """Returns the folder into which the shard may upload. Raises UploadBlocked, StoreError or MetadataError."""
        topic, _ = await self._topic(shard)
        if not shard.archive:
            await self._check_ancestors(topic, shard.shard_id)
        folder = TopicFolder(self._tier.record.store_id, topic.topic, topic.created_us)
        await self._tier.check_identity()
        for _ in range(WRITE_ATTEMPTS):
            number, newest = max(await description_numbers(self._tier, folder), default=0), ArchiveDescription()
            if number:
                with suppress(DamagedObject):
                    newest = await read_description(self._tier, folder, number)
            wanted = await self._describe(shard, newest)
            if wanted == newest:
                return folder
            if self._tier.may_write:
                await self._tier.create(folder.description(number + 1), encode_description(wanted))
        raise UploadBlocked("the topic's description in the object store keeps changing")

    async def _topic(self, shard: ShardRecord) -> tuple[TopicRecord, int]:
        """Returns the current record of the shard's topic, and the current revision."""
        key = self._keyspace.topic(shard.topic)
        if (found := await self._metadata.get(key)) is not None:
            topic = decode_topic(found.value)
            result = await compare_with_present(self._metadata, self._keyspace, unchanged(key, found.mod_revision))
            if result.succeeded and not topic.deleting and shard_of(topic, shard.shard_id) is not None:
                return topic, result.revision
        raise UploadBlocked("the topic is being changed or deleted")

    async def _check_ancestors(self, topic: TopicRecord, shard_id: int) -> None:
        for ancestor in ancestors(topic, shard_id):
            key = self._keyspace.shard(ancestor.shard_id)
            if (found := await self._metadata.get(key)) is None:
                is_done = (await compare_with_present(self._metadata, self._keyspace, absent(key))).succeeded
            else:
                is_done = is_fully_archived(decode_shard(found.value))
            if not is_done:
                raise UploadBlocked(f"shard {shard_id} waits for the upload of its ancestor {ancestor.shard_id}")

    async def _describe(self, shard: ShardRecord, previous: ArchiveDescription) -> ArchiveDescription:
        """Describes the topic.

        The description keeps schemas that were deleted from the registry, because archived messages use them.
        """
        topic, revision = await self._topic(shard)
        policies = await PolicyRecords(self._metadata, self._keyspace).over(topic.topic)
        description = ArchiveDescription(schemas=dict(previous.schemas))
        description.topic.ParseFromString(encode_topic(replace(topic, scaling=Scaling(), cuts=(), created_by="")))
        description.policy.ParseFromString(encode_policy(policy_of(topic, policies)))
        name = topic.topic.removeprefix(f"{self._kafka_namespace}/")
        await add_schemas(description, self._metadata, self._keyspace, name, revision)
        return description


async def add_schemas(
    description: ArchiveDescription, metadata: MetadataStore, keyspace: Keyspace, name: str, revision: int = 0
) -> None:
    """Adds the subjects of a topic, which has this name in them, and their schemas. Raises UploadBlocked."""
    for form in SUBJECT_FORMS:
        subject = form.format(name)
        prefix = keyspace.subject_versions_prefix(to_key(subject))
        async for item in listing.items(metadata, prefix, at_least=revision):
            number, one = keyspace.parse_subject_version(item.key)[1], decode_subject_version(item.value)
            description.versions.add(subject=subject, version=number, schema_id=one.schema_id, deleted=one.deleted)
    wanted = [version.schema_id for version in description.versions]
    while wanted:
        if (schema_id := wanted.pop()) not in description.schemas:
            if (found := await metadata.get(keyspace.schema(schema_id))) is None:
                raise UploadBlocked(f"schema {schema_id} of the topic cannot be read")
            schema = parse_record(schemas_pb2.Schema, found.value)
            schema.DiscardUnknownFields()
            description.schemas[schema_id].CopyFrom(schema)
            wanted += [reference.schema_id for reference in schema.references if reference.schema_id]
