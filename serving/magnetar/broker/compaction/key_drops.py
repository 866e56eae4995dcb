"""When a shard is compacted, removes the older messages of its keys from its ancestors, which other brokers may own.

After a split or merge, older messages of a shard's keys are in its ancestors. They must be gone before the shard counts
its own messages as compacted, because a deleted key would otherwise return when its tombstone expires.

1. The *sender* is the broker that runs a round (one pass of compaction) in the shard. It goes through the ancestors in
   the topic's layout, oldest first.
2. It sends the round's keys in pages to the ancestor's owner, the *receiver*, and then polls for the outcome. Each
   response says how many keys the receiver has received. If the ancestor moves to another broker, that broker reports
   no keys, so the sender starts again.
3. The receiver removes all messages of these keys. Doing so twice is harmless, and a sealed shard gets no new messages.
   A receiver that has lost the shard to another broker cannot falsely report success: either it had no messages to
   remove, or the metadata store rejects its rewritten segments.

A receiver handles one request at a time, which bounds its memory. It does not wait for its broker's own round, so two
brokers that send to each other cannot deadlock.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import dataclass

from magnetar.broker.stats.shard_owners import ShardOwners
from magnetar.catalog.errors import topic_name
from magnetar.catalog.layout import shard_of
from magnetar.catalog.topics import TopicCatalog
from magnetar.managed_log.errors import CompactionBlocked, CompactionWaits
from magnetar.managed_log.segments.key_map import DIGEST_BYTES, KeyMap
from magnetar.metadata.model.records import ShardRecord
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, RpcError, invalid_argument
from magnetar.shard.shard import ServedShard
from magnetar.shard.subscriptions.lineage import ancestors
from magnetar.v1 import compaction_pb2 as pb

PAGE_KEYS = 10_000
KEYS_MAX = 2_000_000
"""The maximum number of keys in one request. A round's map can exceed its limit by the keys of one batch."""

POLL_S = 1.0
"""How long the receiver delays a response while it is busy."""

SILENCE_S = 15.0
"""The receiver forgets an incomplete request after this long without a page."""

ADMISSION_S = 600.0
"""How long the sender waits while the receiver is busy with other requests."""

ATTEMPTS_MAX = 3
"""How many calls to the owner of one ancestor may fail before the round itself fails."""

OUTCOMES_MAX = 64

_Name = tuple[int, bytes]
"""The ancestor's shard id and the random salt of the round's key digests, which together identify a request."""


class DropSender:
    def __init__(self, topics: TopicCatalog, owners: ShardOwners, receiver: DropReceiver) -> None:
        self._topics = topics
        self._owners = owners
        self._receiver = receiver

    async def drop_in_ancestors(self, record: ShardRecord, keys: KeyMap) -> int:
        """Removes the map's keys from the shard's ancestors, and returns the bytes that the ancestors then hold.

        Raises CompactionBlocked, CompactionWaits or MetadataError.
        """
        stored = await self._topics.find(record.topic)
        if stored is None or shard_of(stored.record, record.shard_id) is None:
            raise CompactionBlocked("the topic's layout does not have the shard")
        listed: list[bytes] = []
        for part in keys.parts:
            listed += part
            await asyncio.sleep(0)
        size_bytes = 0
        for ancestor in ancestors(stored.record, record.shard_id):
            size_bytes += await self._drop_in(record.topic, ancestor.shard_id, keys.salt, listed)
        return size_bytes

    async def _drop_in(self, topic: str, shard_id: int, salt: bytes, keys: Sequence[bytes]) -> int:
        problem = ""
        for _ in range(ATTEMPTS_MAX):
            try:
                outcome = await self._send(topic, shard_id, salt, keys)
            except RpcError as refused:
                stored = await self._topics.find(topic)
                if stored is not None and shard_of(stored.record, shard_id) is None:
                    return 0  # The shard was retired, so it has no messages.
                problem = refused.message
                await asyncio.sleep(POLL_S)
            else:
                if not (problem := outcome.problem):
                    return outcome.size_bytes
                if outcome.waits:
                    raise CompactionWaits(f"waiting for shard {shard_id}, which was split or merged: {problem}")
                break
        raise CompactionBlocked(f"shard {shard_id}, which was split or merged, cannot be compacted: {problem}")

    async def _send(self, topic: str, shard_id: int, salt: bytes, keys: Sequence[bytes]) -> pb.DropKeysResponse:
        """Returns the response that ends the request. Raises RpcError."""
        loop, response = asyncio.get_running_loop(), pb.DropKeysResponse()
        due_s = loop.time() + ADMISSION_S
        while not response.done:
            if not response.admitted and loop.time() > due_s:
                return pb.DropKeysResponse(done=True, problem="its broker is busy with other shards", waits=True)
            first = response.received
            page = keys[first : first + PAGE_KEYS] if response.admitted else ()
            request = pb.DropKeysRequest(topic=topic, salt=salt, count=len(keys), first=first, keys=page)
            response = await self._ask(shard_id, request)
        return response

    async def _ask(self, shard_id: int, request: pb.DropKeysRequest) -> pb.DropKeysResponse:
        return await self._owners.ask_owner(
            shard_id, "DropKeys", request, lambda shard: self._receiver.receive(shard, request), pb.DropKeysResponse
        )


@dataclass(slots=True)
class _Request:
    """The request that a receiver is handling. `expiry` is None once it has all keys."""

    name: _Name
    keys: KeyMap
    ended: asyncio.Future[None]
    expiry: asyncio.TimerHandle | None = None
    received: int = 0


class DropReceiver:
    def __init__(self, owners: ShardOwners) -> None:
        self._owners = owners
        self._current: _Request | None = None
        self._outcomes: OrderedDict[_Name, pb.DropKeysResponse] = OrderedDict()

    @rpc("DropKeys", needs=Rule.BROKERS, changes=Changes.ROUTINE)
    async def drop_keys(self, request: pb.DropKeysRequest, _context: Context) -> pb.DropKeysResponse:
        if len(request.salt) != DIGEST_BYTES or not request.first + len(request.keys) <= request.count <= KEYS_MAX:
            raise invalid_argument(f"the request has an invalid salt or number of keys (count=`{request.count}`)")
        shard = await self._owners.find_here(topic_name(request.topic), request.shard_id)
        return await self.receive(shard, request)

    async def receive(self, shard: ServedShard, request: pb.DropKeysRequest) -> pb.DropKeysResponse:
        """Handles one call of a sender."""
        await shard.follow_policy()
        name = shard.shard_id, request.salt
        if self._current is None and name not in self._outcomes:
            if (refusal := _refusal(shard)) is not None:
                return refusal
            self._current = _Request(name, KeyMap(0, request.salt), asyncio.get_running_loop().create_future())
            self._expect_page(self._current)
        current = self._current
        if current is not None and name not in self._outcomes:
            if current.name == name and current.expiry is not None:
                self._add_page(shard, current, request)
            if current.name != name or current.expiry is None:
                await asyncio.wait([current.ended], timeout=POLL_S)
            else:
                await asyncio.sleep(0)
        if name in self._outcomes:
            return self._outcomes[name]
        if current is None or current.name != name:
            return pb.DropKeysResponse()
        return pb.DropKeysResponse(admitted=True, received=current.received)

    def _expect_page(self, current: _Request) -> None:
        current.expiry = asyncio.get_running_loop().call_later(SILENCE_S, self._end, current)

    def _add_page(self, shard: ServedShard, current: _Request, request: pb.DropKeysRequest) -> None:
        assert current.expiry is not None
        current.expiry.cancel()
        current.expiry = None
        if request.first == current.received:
            current.keys.add_newer(request.keys)
            current.received += len(request.keys)
        if current.received < request.count:
            self._expect_page(current)
        elif (refusal := _refusal(shard)) is not None:
            self._finish(current, refusal)
        else:
            assert shard.log.compactor is not None
            dropping = shard.log.compactor.drop(current.keys)
            dropping.add_done_callback(lambda done: self._finish(current, _outcome(shard, done.result())))

    def _finish(self, current: _Request, outcome: pb.DropKeysResponse) -> None:
        self._outcomes[current.name] = outcome
        if len(self._outcomes) > OUTCOMES_MAX:
            self._outcomes.popitem(last=False)
        self._end(current)

    def _end(self, current: _Request) -> None:
        self._current = None
        current.ended.set_result(None)


def _refusal(shard: ServedShard) -> pb.DropKeysResponse | None:
    """Returns the response to the sender if keys cannot be removed from the shard now."""
    if shard.log.compactor is None:
        problem = "its broker has not learned of the topic's policy yet"
        return pb.DropKeysResponse(done=True, problem=problem, waits=True)
    try:
        shard.log.compactor.check_drop()
    except CompactionBlocked as blocked:
        return pb.DropKeysResponse(done=True, problem=str(blocked), waits=isinstance(blocked, CompactionWaits))
    return None


def _outcome(shard: ServedShard, problem: str) -> pb.DropKeysResponse:
    return pb.DropKeysResponse(done=True, problem=problem, size_bytes=shard.log.backlog_bytes(shard.log.start_offset))
