"""Requests the erasure of deleted topics, and reports how far it has come.

The request is a record in the metadata store, so a bookie that is down finds it when it returns. Each bookie adds its
id to the record when its files no longer have the data (`bookie/deleted/erasures.py`). The object store is swept when a
client asks for the state, and otherwise by the periodic sweep.
"""

import asyncio
from contextlib import suppress

from magnetar.broker.undo.copies import Copies, Copy
from magnetar.broker.undo.parts import UndoParts
from magnetar.catalog.errors import operation_refused, too_many_changes
from magnetar.catalog.topic_cache import CAS_ATTEMPTS
from magnetar.ledger.transport.copy_rpc import CopyUnavailable
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.cluster.linearizable import read_present
from magnetar.metadata.model.codec import DamagedRecord
from magnetar.metadata.model.records import TopicPurpose, TopicRecord
from magnetar.metadata.model.undo import Erasure, Fate, decode_erasure, encode_erasure
from magnetar.metadata.store import Delete, MetadataError, Put, unchanged
from magnetar.node.rpc import RpcError
from magnetar.runtime.supervisor import Supervisor
from magnetar.tier.store import StoreError
from magnetar.v1.undo_pb2 import DescribeErasureResponse

REMEMBERED_US = 7 * 24 * 3600 * 1_000_000
"""A finished erasure is forgotten after this time, when the next one is requested."""
FORGET_PAUSE_S = 3600.0
SWEEP_WAIT_S = 1.0
SWEEPS_MAX = 16
COPIES_MAX = 1_000


class Erasures:
    """The methods raise RpcError or MetadataUnavailable."""

    def __init__(self, parts: UndoParts, background: Supervisor) -> None:
        common = parts.common
        self._store, self._keyspace, self._topics = common.metadata, common.keyspace, common.topics
        self._records = ClusterRecords(self._store, self._keyspace)
        self._history = parts.history
        self._tier = common.tier
        self._background = background
        self._now_us = common.now_us
        self._sweeps: dict[str, asyncio.Future[str]] = {}
        self._forget_at_s = 0.0

    async def follow_policy(self, marked: TopicRecord) -> None:
        """Requests the erasure of a topic that is being deleted, if its policy asks for that."""
        if marked.restoring:
            return  # The erasure would cover the source of the cancelled restore, if that has the same name.
        if marked.purpose is not TopicPurpose.SCHEDULE and await self._records.fate(marked) is Fate.ERASE:
            await self.request(marked.topic, marked)

    async def request(self, topic: str, marked: TopicRecord | None) -> None:
        """Requests the erasure of all deleted topics with the name. `marked` is one whose deletion has begun."""
        key, shard_ids = self._keyspace.erasure(topic), {one.shard_id for one in marked.shards} if marked else set()
        for _ in range(CAS_ATTEMPTS):
            found, current = await self._store.get(key), await self._topics.find(topic)
            before = Erasure(0) if found is None else decode_erasure(found.value)
            if marked is not None and marked.created_us <= before.until_us and shard_ids <= set(before.shard_ids):
                return
            # A producer may have created the topic again, and nothing of that topic must be covered.
            is_in_use = current is not None and not current.record.deleting
            until_us = current.record.created_us - 1 if current is not None and is_in_use else self._now_us()
            after = Erasure(
                max(until_us, before.until_us, marked.created_us if marked else 0),
                tuple(sorted(shard_ids or before.shard_ids)),
                was_replicated=before.was_replicated or (marked is not None and bool(marked.geo.peer_origins)),
            )
            same_topic = unchanged(self._keyspace.topic(topic), current.mod_revision if current else 0)
            compares = [unchanged(key, found.mod_revision if found else 0), same_topic]
            if (await self._store.txn(compares, [Put(key, encode_erasure(after))])).succeeded:
                await self._forget_finished()
                return
        raise too_many_changes("topic", topic)

    async def describe(self, topic: str) -> DescribeErasureResponse:
        found = await read_present(self._store, self._keyspace, self._keyspace.erasure(topic))
        if found is None:
            raise operation_refused(
                f"no erasure was requested in the last week: run `magnetar topics delete {topic} --erase`"
            )
        erasure = decode_erasure(found.value)
        response = DescribeErasureResponse(requested_us=erasure.until_us)
        for bookie in sorted(await self._bookies() - set(erasure.done_bookies)):
            if await self._store.get(self._keyspace.bookie(bookie)) is None:
                response.unreachable.append(
                    f"bookie {bookie} is down: it erases the data when it returns; if it never does, wipe its disks "
                    f"and run `magnetar bookies decommission {bookie}`"
                )
            elif bookie in erasure.blocked_bookies:
                response.unreachable.append(
                    f"bookie {bookie} keeps ledgers that may belong to the topic: wait for its keep-deleted period; "
                    "after a restore of the metadata, run `magnetar cluster repair --forget-unknown`"
                )
            else:
                response.waiting.append(f"bookie {bookie}")
        if (problem := await self._sweep(topic)) is None:
            response.waiting.append("the object store")
        elif problem:
            response.unreachable.append(problem)
        if not response.waiting:
            response.copies.extend(await self.copies(topic, was_replicated=erasure.was_replicated))
        return response

    async def copies(self, topic: str, *, was_replicated: bool) -> list[str]:
        """Describes the places to which the cluster may have copied the topic's messages."""
        found = []
        if was_replicated or self._topics.geo.of_topic(topic) is not None:
            peers = ", ".join(peer.name for peer in await self._topics.geo.read_peers()) or "a former peer"
            found.append(f"the topic may have been replicated to {peers}: erase it there too")
        copies = Copies()
        async for record in self._topics.all():
            copies.add(record)
        try:
            async for record in (await self._history(None)).all_topics():
                copies.add(record)
        except RpcError, CopyUnavailable, DamagedRecord:
            found.append("deleted copies cannot be listed, because no bookie provides its history: ask again later")
        named = [text for one in copies.of(topic) if (text := await self._describe_copy(one))]
        if more := len(named[COPIES_MAX:]):
            named[COPIES_MAX:] = [f"{more} more topics have copies: ask again after you have erased the others"]
        return found + named

    async def _describe_copy(self, copy: Copy) -> str:
        """Returns "" if the copy was erased."""
        what = "has the topic's dead letters" if copy.has_dead_letters else "may be a restored copy of the topic"
        stored, erasure = await self._topics.find(copy.topic), await self._records.erasure(copy.topic)
        present = None if stored is None or stored.record.deleting else stored.record
        if present is not None and present.created_us == copy.created_us:
            return f"{copy.topic} {what}: erase it too"
        if erasure is not None and copy.created_us <= erasure.until_us:
            return ""
        warning = "" if present is None else ", which also deletes the newer topic with that name"
        return f"{copy.topic} {what}, and is deleted but not erased: erase it too{warning}"

    async def _bookies(self) -> set[str]:
        return {
            self._keyspace.parse_cookie(one.key) async for one in self._records.under(self._keyspace.cookies_prefix())
        }

    async def _sweep(self, topic: str) -> str | None:
        """Returns why objects remain in the object store, "" if none remain, or None while the sweep is running."""
        record, _ = await self._tier.access.confirm()
        if not record.store_id:
            return ""
        if (result := self._sweeps.get(topic)) is None:
            self._sweeps = {name: one for name, one in self._sweeps.items() if not one.done()}
            if len(self._sweeps) >= SWEEPS_MAX:
                return None
            result = self._sweeps[topic] = asyncio.get_running_loop().create_future()
            self._background.spawn(lambda: self._run_sweep(topic), "erase an archive")
        await asyncio.wait([result], timeout=SWEEP_WAIT_S)
        if not result.done():
            return None
        self._sweeps.pop(topic, None)
        return result.result()

    async def _run_sweep(self, topic: str) -> None:
        result, problem = self._sweeps[topic], "the sweep of the object store was interrupted: ask again"
        try:
            if await self._tier.sweeper.erase(topic):
                problem = ""
            else:
                problem = (
                    "the object store still has objects of the topic: after a restore of the metadata, run `magnetar "
                    "cluster repair --forget-unknown`"
                )
        except (StoreError, MetadataError, DamagedRecord) as error:
            problem = f"the object store cannot be changed: see `magnetar tier status` (cause=`{error}`)"
        finally:
            result.set_result(problem)

    async def _forget_finished(self) -> None:
        if (now_s := asyncio.get_running_loop().time()) < self._forget_at_s:
            return
        self._forget_at_s = now_s + FORGET_PAUSE_S
        with suppress(MetadataError, DamagedRecord):
            bookies, before_us = await self._bookies(), self._now_us() - REMEMBERED_US
            async for item in self._records.under(self._keyspace.erasures_prefix()):
                erasure = decode_erasure(item.value)
                if erasure.until_us < before_us and bookies <= set(erasure.done_bookies):
                    await self._store.txn([unchanged(item.key, item.mod_revision)], [Delete(item.key)])
