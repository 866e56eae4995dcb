"""A minimal Kafka client that sends the requests that a test specifies, one at a time."""

import asyncio
from typing import Any, Self

from magnetar.kafka.protocol.apis import ApiKey
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.rpc.address import split_address
from magnetar.wire.kafka.codec import decode_response, encode_request
from magnetar.wire.kafka.tables import MESSAGES

PATIENCE_S = 20.0
GROUP = "billing"


class RawKafkaClient:
    """`address`: of a broker's port for Kafka clients."""

    def __init__(self, address: str, client_id: str = "test") -> None:
        self._host, self._port = split_address(address)
        self._client_id = client_id.encode()

    async def __aenter__(self) -> Self:
        self._reader, self._writer = await asyncio.open_connection(self._host, self._port)
        return self

    async def __aexit__(self, *_error: object) -> None:
        self.close()

    def close(self) -> None:
        self._writer.close()

    async def ask(self, key: int, /, *, version: int | None = None, **body: Any) -> dict[str, Any]:
        """Each in the highest version that we speak, unless one is given."""
        messages = MESSAGES[key]
        version = messages.highest if version is None else version
        is_flexible = version >= messages.flexible_from
        header = key.to_bytes(2, "big") + version.to_bytes(2, "big") + bytes(4)
        header += len(self._client_id).to_bytes(2, "big") + self._client_id + b"\0" * is_flexible
        frame = header + b"".join(map(bytes, encode_request(key, version, body)))
        self._writer.write(len(frame).to_bytes(4, "big") + frame)
        async with asyncio.timeout(PATIENCE_S):
            length = int.from_bytes(await self._reader.readexactly(4), "big")
            data = await self._reader.readexactly(length)
        return decode_response(key, version, data, 4 + is_flexible, length)


class GroupClient(RawKafkaClient):
    """A consumer of the topic `orders` that takes part in the group."""

    member_id, generation = "", -1

    async def join(self, **changes):
        request = {
            "group_id": GROUP, "session_timeout_ms": 6_000, "rebalance_timeout_ms": 10_000,
            "member_id": self.member_id, "protocol_type": "consumer",
            "protocols": [{"name": "range", "metadata": b"\0\1\0\0\0\1\0\6orders\0\0\0\0"}],
        }  # fmt: skip
        response = await self.ask(ApiKey.JOIN_GROUP, **request | changes)
        if response["error_code"] == ErrorCode.MEMBER_ID_REQUIRED:
            self.member_id = response["member_id"]
            return await self.join(**changes)
        if response["error_code"] == ErrorCode.NONE:
            self.member_id, self.generation = response["member_id"], response["generation_id"]
        return response

    async def sync(self, **assignments):
        assigned = [{"member_id": member, "assignment": data} for member, data in assignments.items()]
        return await self.in_group(ApiKey.SYNC_GROUP, assignments=assigned)

    async def enter(self):
        """Alone in the group."""
        joined = await self.join()
        assert [member["member_id"] for member in joined["members"]] == [self.member_id]
        assert (await self.sync(**{self.member_id: b"mine"}))["assignment"] == b"mine"

    async def in_group(self, key, **body):
        return await self.ask(key, group_id=GROUP, generation_id=self.generation, member_id=self.member_id, **body)

    async def commit(self, offset, topic="orders", partition=0):
        partitions = [{"partition_index": partition, "committed_offset": offset, "committed_metadata": "mark"}]
        response = await self.ask(
            ApiKey.OFFSET_COMMIT, group_id=GROUP, member_id=self.member_id,
            generation_id_or_member_epoch=self.generation, topics=[{"name": topic, "partitions": partitions}],
        )  # fmt: skip
        return response["topics"][0]["partitions"][0]["error_code"]

    async def committed(self, topic="orders", partition=0):
        asked = [{"name": topic, "partition_indexes": [partition]}]
        response = await self.ask(ApiKey.OFFSET_FETCH, version=7, group_id=GROUP, topics=asked)
        [found] = response["topics"][0]["partitions"]
        # Also for a topic that was deleted: a consumer in Java ends for good at an error of a partition.
        assert response["error_code"] == found["error_code"] == ErrorCode.NONE
        return found["committed_offset"]


class IncrementalClient(GroupClient):
    """A member with `group.protocol=consumer`. `assigned` has the partition numbers of its last assignment."""

    def __init__(self, address: str, member_id: str, **fields: Any) -> None:
        super().__init__(address)
        self.member_id, self.generation = member_id, 0
        self.assignment: list[dict[str, Any]] = []
        self._fields = {"subscribed_topic_names": ["orders"], "rebalance_timeout_ms": 60_000} | fields

    @property
    def assigned(self) -> list[int]:
        return sorted(number for topic in self.assignment for number in topic["partitions"])

    async def beat(self, **changes: Any) -> ErrorCode:
        """Sends a heartbeat that confirms the last assignment, and applies the response."""
        request = {"group_id": GROUP, "member_id": self.member_id, "member_epoch": self.generation}
        request |= self._fields | {"topic_partitions": self.assignment} | changes
        self.response = await self.ask(ApiKey.CONSUMER_GROUP_HEARTBEAT, **request)
        if self.response["error_code"] == ErrorCode.NONE:
            self.generation = self.response["member_epoch"]
            if self.response["assignment"] is not None:
                self.assignment = self.response["assignment"]["topic_partitions"]
        return ErrorCode(self.response["error_code"])

    async def beat_until(self, partitions: int) -> None:
        async with asyncio.timeout(PATIENCE_S):
            while await self.beat() is not ErrorCode.NONE or len(self.assigned) != partitions:  # noqa: ASYNC110
                await asyncio.sleep(0.01)

    async def describe(self) -> dict[str, Any]:
        request = {"group_ids": [GROUP], "include_authorized_operations": False}
        [described] = (await self.ask(ApiKey.CONSUMER_GROUP_DESCRIBE, **request))["groups"]
        return described
