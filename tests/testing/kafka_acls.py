"""A raw client that manages ACLs, and finds out what its own principal may do."""

from magnetar.kafka.protocol.apis import ApiKey
from magnetar.kafka.protocol.errors import ErrorCode
from testing.kafka_client import GroupClient
from testing.record_batches import record_batch

TOPIC, GROUP, CLUSTER, TRANSACTION = 2, 3, 4, 5
ANY, MATCH, LITERAL, PREFIXED = 1, 2, 3, 4
ALL, READ, WRITE, CREATE, DELETE, ALTER, DESCRIBE, IDEMPOTENT_WRITE = 2, 3, 4, 5, 6, 7, 8, 12
DESCRIBE_CONFIGS, ALTER_CONFIGS = 10, 11
DENY, ALLOW = 2, 3
DENIALS = {code for code in ErrorCode if code.name.endswith("AUTHORIZATION_FAILED")}
ON_CLUSTER = {"resource_type": CLUSTER, "resource_name": "kafka-cluster"}


def acl(**changes) -> dict:
    return {
        "resource_type": TOPIC, "resource_name": "app-orders", "resource_pattern_type": LITERAL,
        "principal": "User:ann", "host": "*", "operation": READ, "permission_type": ALLOW,
    } | changes  # fmt: skip


def selecting(**changes) -> dict:
    return {
        "resource_type_filter": ANY, "resource_name_filter": None, "pattern_type_filter": ANY,
        "principal_filter": None, "host_filter": None, "operation": ANY, "permission_type": ANY,
    } | changes  # fmt: skip


class AclClient(GroupClient):
    async def log_in(self, token: str, user: str = "user") -> None:
        await self.ask(ApiKey.SASL_HANDSHAKE, mechanism="PLAIN")
        await self.ask(ApiKey.SASL_AUTHENTICATE, auth_bytes=f"\0{user}\0{token}".encode())

    async def create(self, *acls: dict) -> list[int]:
        return [one["error_code"] for one in (await self.ask(ApiKey.CREATE_ACLS, creations=acls))["results"]]

    async def names(self, **changes) -> list[str]:
        found = await self.ask(ApiKey.DESCRIBE_ACLS, **selecting(**changes))
        assert found["error_code"] == ErrorCode.NONE
        return sorted(resource["resource_name"] for resource in found["resources"] for _ in resource["acls"])

    async def delete(self, **changes) -> list[tuple[str, int]]:
        (result,) = (await self.ask(ApiKey.DELETE_ACLS, filters=[selecting(**changes)]))["filter_results"]
        assert result["error_code"] == ErrorCode.NONE
        return sorted((one["resource_name"], one["error_code"]) for one in result["matching_acls"])

    async def allowed(self, requests: dict) -> set[str]:
        """Sends the requests, and returns the names of the APIs whose responses have no authorization error."""
        return {key.name for key, body in requests.items() if not is_denied(await self.ask(key, **body))}


def is_denied(value) -> bool:
    if isinstance(value, dict):
        codes = {code for name, code in value.items() if name.endswith("error_code")}
        return bool(codes & DENIALS) or is_denied(list(value.values()))
    return isinstance(value, list) and any(map(is_denied, value))


def topic_requests(topic: str) -> dict:
    """Returns requests that change nothing if the topic does not exist."""

    def partitions(field="name", **partition):
        return {"topics": [{field: topic, "partitions": [{"partition": 0, "partition_index": 0, **partition}]}]}

    planned = {"timeout_ms": 10_000, "validate_only": True}
    resources = {"resources": [{"resource_type": TOPIC, "resource_name": topic, "configs": []}]}
    new = {"name": topic, "num_partitions": 1, "replication_factor": 1, "assignments": [], "configs": []}
    return {
        ApiKey.METADATA: {"version": 7, "topics": [{"name": topic}], "allow_auto_topic_creation": False},
        ApiKey.PRODUCE: _produce(topic, None),
        ApiKey.FETCH: {"version": 11, "max_wait_ms": 0, "min_bytes": 0, "forgotten_topics_data": []}
        | partitions("topic", fetch_offset=0, partition_max_bytes=1),
        ApiKey.LIST_OFFSETS: {"version": 1, "replica_id": -1} | partitions(timestamp=-1),
        ApiKey.OFFSET_FOR_LEADER_EPOCH: partitions("topic", leader_epoch=0),
        ApiKey.DESCRIBE_PRODUCERS: {"topics": [{"name": topic, "partition_indexes": [0]}]},
        ApiKey.CREATE_TOPICS: {"version": 4, "topics": [new]} | planned,
        ApiKey.CREATE_PARTITIONS: {"topics": [{"name": topic, "count": 2, "assignments": None}]} | planned,
        ApiKey.DELETE_TOPICS: {"version": 5, "topic_names": [topic], "timeout_ms": 10_000},
        ApiKey.DELETE_RECORDS: partitions(offset=0) | planned,
        ApiKey.DESCRIBE_CONFIGS: resources,
        ApiKey.ALTER_CONFIGS: resources | planned,
        ApiKey.INCREMENTAL_ALTER_CONFIGS: resources | planned,
        ApiKey.ALTER_PARTITION_REASSIGNMENTS: partitions(replicas=[1]),
    }


def group_requests(group: str, topic: str) -> dict:
    """Returns requests that change nothing if the group and the topic do not exist."""
    member = {"group_id": group, "member_id": "unknown", "generation_id": 1}
    offsets = [{"name": topic, "partitions": [{"partition_index": 0, "committed_offset": 0}], "partition_indexes": [0]}]
    protocols = {"protocol_type": "consumer", "protocols": [{"name": "range", "metadata": b""}]}
    return {
        ApiKey.JOIN_GROUP: member | protocols | {"session_timeout_ms": 6_000},
        ApiKey.SYNC_GROUP: member | {"version": 3, "assignments": []},
        ApiKey.HEARTBEAT: member,
        ApiKey.LEAVE_GROUP: member | {"version": 2},
        ApiKey.CONSUMER_GROUP_HEARTBEAT: member | {"member_epoch": -1},
        ApiKey.OFFSET_COMMIT: member | {"topics": offsets},
        ApiKey.OFFSET_FETCH: {"version": 7, "group_id": group, "topics": offsets},
        ApiKey.OFFSET_DELETE: {"group_id": group, "topics": []},
        ApiKey.DESCRIBE_GROUPS: {"version": 2, "groups": [group]},
        ApiKey.CONSUMER_GROUP_DESCRIBE: {"group_ids": [group], "include_authorized_operations": False},
        ApiKey.DELETE_GROUPS: {"groups_names": [group]},
    }


def transaction_requests(name: str, group: str, topic: str) -> dict:
    """Returns requests of a producer that does not exist."""
    sender = {"transactional_id": name, "producer_id": 999_999, "producer_epoch": 0}
    added = sender | {"topics": [{"name": topic, "partitions": [0]}]}
    offsets = [{"name": topic, "partitions": [{"partition_index": 0, "committed_offset": 0}]}]
    return {
        ApiKey.INIT_PRODUCER_ID: {"transactional_id": name, "transaction_timeout_ms": 0},
        ApiKey.ADD_PARTITIONS_TO_TXN: {f"v3_and_below_{field}": value for field, value in added.items()},
        ApiKey.ADD_OFFSETS_TO_TXN: sender | {"group_id": group},
        ApiKey.TXN_OFFSET_COMMIT: sender | {"group_id": group, "topics": offsets},
        ApiKey.END_TXN: sender | {"committed": False},
        ApiKey.PRODUCE: _produce(topic, name),
        ApiKey.DESCRIBE_TRANSACTIONS: {"transactional_ids": [name]},
    }


def _produce(topic: str, transactional_id: str | None) -> dict:
    options = {"producer": (999_999, 0, 0), "transactional": True} if transactional_id else {}
    data = [{"name": topic, "partition_data": [{"index": 0, "records": [record_batch([b"1"], **options)]}]}]
    return {"transactional_id": transactional_id, "acks": -1, "timeout_ms": 10_000, "topic_data": data}
