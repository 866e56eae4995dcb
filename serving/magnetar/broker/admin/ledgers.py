"""Administration of ledgers: list, describe and verify."""

import time

from magnetar.broker.server.limits import page_size
from magnetar.broker.stats.describe import ledger_description
from magnetar.catalog.errors import topic_name
from magnetar.catalog.topics import TopicCatalog
from magnetar.ledger.transport.bookie_rpc import Bookies
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.model.records import LedgerRecord, TopicRecord
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, RpcError
from magnetar.repair.verification import Verification, verify
from magnetar.runtime.bounded import bounded_map
from magnetar.v1 import admin_pb2, common_pb2, rebalance_pb2

VERIFY_S = 4.0
"""Time limit for one verify call. The caller continues from the entry at which the response ends."""
VERIFY_ATTEMPTS = 3
"""Maximum attempts at a verification. A copy that moves meanwhile appears to be missing, so another attempt is made."""


class LedgerAdmin:
    def __init__(self, topics: TopicCatalog, records: ClusterRecords, bookies: Bookies) -> None:
        self._topics = topics
        self._records = records
        self._bookies = bookies

    @rpc("ListLedgers", needs=Rule.ADMIN, changes=Changes.NOTHING)
    async def list_ledgers(
        self, request: admin_pb2.AdminServiceListLedgersRequest, _context: Context
    ) -> admin_pb2.AdminServiceListLedgersResponse:
        limit = page_size(request.limit)
        if request.topic:
            topic = topic_name(request.topic)
            found = await self._of_topic(await self._topics.get(topic), request.after)
        else:
            found = await self._records.ledgers(request.after, limit + 1)
        return admin_pb2.AdminServiceListLedgersResponse(
            ledgers=[ledger_description(ledger, topic) for ledger, topic in found[:limit]], more=len(found) > limit
        )

    async def _of_topic(self, record: TopicRecord, after: int) -> list[tuple[LedgerRecord, str]]:
        async def of_shard(shard_id: int) -> list[LedgerRecord]:
            metadata = await self._records.shard(shard_id)
            return [] if metadata is None else await self._records.ledgers_of_shard(metadata)

        shards = await bounded_map(of_shard, [shard.shard_id for shard in record.shards])
        ledgers = [ledger for shard in shards for ledger in shard if ledger.ledger_id > after]
        return [(ledger, record.topic) for ledger in sorted(ledgers, key=lambda ledger: ledger.ledger_id)]

    @rpc("DescribeLedger", needs=Rule.OPERATE, changes=Changes.NOTHING)
    async def describe(
        self, request: admin_pb2.DescribeLedgerRequest, _context: Context
    ) -> admin_pb2.DescribeLedgerResponse:
        ledger_id = request.ledger_id
        found = await self._records.ledger(ledger_id)
        if found is None:
            raise _not_found(f"the ledger does not exist: it may have been trimmed (ledger=`{ledger_id}`)")
        return admin_pb2.DescribeLedgerResponse(ledger=ledger_description(*found))

    @rpc("VerifyLedger", needs=Rule.OPERATE, changes=Changes.NOTHING)
    async def verify(
        self, request: rebalance_pb2.VerifyLedgerRequest, _context: Context
    ) -> rebalance_pb2.VerifyLedgerResponse:
        found = await self._verify(request.ledger_id, request.first_entry)
        return rebalance_pb2.VerifyLedgerResponse(
            next_entry=found.next_entry,
            entries=found.entries,
            copies=found.copies,
            bytes=found.size_bytes,
            bookies=sorted(found.bookies),
            problems=found.shown_problems(),
        )

    async def _verify(self, ledger_id: int, first_entry: int) -> Verification:
        deadline = time.monotonic() + VERIFY_S
        ledger = await self._records.closed_ledger(ledger_id)
        for _ in range(VERIFY_ATTEMPTS):
            if ledger is None:
                raise _not_found(
                    f"there is no closed ledger with this id: it is still open, or was trimmed (ledger=`{ledger_id}`)"
                )
            found = await verify(ledger.record, self._bookies, first_entry, lambda: time.monotonic() >= deadline)
            before, ledger = ledger, await self._records.closed_ledger(ledger_id)
            if not found.problems or (ledger is not None and ledger.revision == before.revision):
                break
        return found


def _not_found(message: str) -> RpcError:
    return RpcError(common_pb2.ERROR_REASON_LEDGER_NOT_FOUND, message)
