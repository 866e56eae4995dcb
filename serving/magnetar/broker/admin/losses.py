"""Admin handler that recovers ledgers that are blocked on permanently lost entries (`ledger/loss_task.py`)."""

from functools import partial

from magnetar.broker.stats.shard_owners import ShardOwners
from magnetar.catalog.topics import TopicCatalog
from magnetar.ledger.errors import LedgerError, RecoveryUndecided
from magnetar.ledger.loss import Holdings
from magnetar.ledger.loss_task import accept_loss, read_entry, take_stock
from magnetar.ledger.quorum import is_recoverable
from magnetar.ledger.transport.bookie_rpc import Bookies
from magnetar.managed_log.errors import LogError
from magnetar.managed_log.losses import lost_offsets, substitutes
from magnetar.managed_log.tier_access import TierAccess
from magnetar.metadata.cluster.cluster_records import ClusterRecords, segments
from magnetar.metadata.cluster.linearizable import compare_with_present
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.leader_epochs import with_loss
from magnetar.metadata.model.records import (
    NEVER_LINKED,
    NO_ENTRY,
    LedgerPurpose,
    LedgerRecord,
    LedgerState,
    LostTail,
    Segment,
)
from magnetar.metadata.store import MetadataStore, unchanged
from magnetar.metadata.txns.copies import StoredLedger
from magnetar.node.authorization import Rule
from magnetar.node.declarations import rpc
from magnetar.node.rpc import Context, RpcError
from magnetar.placement.idle_shards import IdleShards
from magnetar.tier.names import TopicFolder
from magnetar.tier.store import StoreError
from magnetar.tier.survey import ShardObjects
from magnetar.v1 import admin_pb2 as pb
from magnetar.v1 import common_pb2
from magnetar.wire import envelope
from magnetar.wire.entry import peek_entry


class LossAdmin:
    def __init__(
        self,
        store: MetadataStore,
        keyspace: Keyspace,
        bookies: Bookies,
        owners: ShardOwners,
        idle_shards: IdleShards,
        tier: TierAccess,
        topics: TopicCatalog,
    ) -> None:
        self._topics = topics
        self._store = store
        self._keyspace = keyspace
        self._records = ClusterRecords(store, keyspace)
        self._bookies = bookies
        self._owners = owners
        self._idle_shards = idle_shards
        self._tier = tier

    @rpc("RecoverLedger", needs=Rule.OPERATE, changes=lambda request: request.accept_loss)
    async def recover(self, request: pb.RecoverLedgerRequest, _context: Context) -> pb.RecoverLedgerResponse:
        record, topic = await self._ledger(request.ledger_id)
        try:
            response = await self._look(record, topic)
            if request.accept_loss and response.needed:
                _check_responded(response)
                await self._check_not_archived(record)
                await self._stop_replication(record, topic)
                await self._accept(record, topic)
                response.state = (await self._state(record.ledger_id)).value  # type: ignore[assignment]  # same numbers
        except (RecoveryUndecided, LogError, LedgerError, StoreError) as error:
            raise _refused(f"no entries were discarded: {error}") from None
        return response

    async def _ledger(self, ledger_id: int) -> tuple[LedgerRecord, str]:
        found = await self._records.ledger(ledger_id)
        if found is None:
            raise RpcError(
                common_pb2.ERROR_REASON_LEDGER_NOT_FOUND,
                f"there is no such ledger: see `magnetar ledgers list` (ledger=`{ledger_id}`)",
            )
        return found

    async def _state(self, ledger_id: int) -> LedgerState:
        """Returns the ledger's state. A missing ledger counts as closed, because recovery deletes empty ledgers."""
        found = await self._records.ledger(ledger_id)
        return LedgerState.CLOSED if found is None else found[0].state

    async def _look(self, record: LedgerRecord, topic: str) -> pb.RecoverLedgerResponse:
        """Reports what would be lost, without changing anything."""
        holdings, silent = await take_stock(record, self._bookies, joined=await self._joined())
        lost = holdings.lost()
        # A record restored from a backup may be outdated, so its ledger needs recovery even if nothing looks lost.
        waits = bool(holdings.deleted or record.possible_bookies)
        needed = bool(lost or holdings.unplaced() or waits) and record.state is not LedgerState.OPEN
        if record.state is not LedgerState.CLOSED:
            needed = needed or not is_recoverable(record, self._bookies.registered())
        response = pb.RecoverLedgerResponse(
            state=record.state.value,  # type: ignore[arg-type]  # same numbers
            entries=holdings.last_entry + 1,
            needed=needed or bool(silent),
            waits_for=silent,
            end_known=record.state is LedgerState.CLOSED,
        )
        if needed and not silent:
            response.lost_entries = sum(last - first + 1 for first, last in lost)
            response.lost_messages = await self._count_messages(holdings)
            if record.state is not LedgerState.CLOSED:
                beyond = await self._count_beyond(holdings, topic)
                response.end_known = beyond is not None
                response.lost_messages += beyond or 0
        return response

    async def _count_beyond(self, holdings: Holdings, topic: str) -> int | None:
        """Counts the messages after the last entry that any bookie returns.

        Only a broker that has the log open knows this number. Returns None if there is no such broker.
        """
        record = holdings.record
        segment = await self._segment(record)
        if segment is None:
            return 0
        request = pb.DescribeShardRequest(topic=topic, shard_id=record.shard_id, segments=True)
        described = await self._owners.describe(request)
        if described is None:
            return None
        end_offset = segment.first_offset
        if holdings.last_entry != NO_ENTRY:
            end_offset = peek_entry(await self._payload(holdings, holdings.last_entry)).end_offset
        return max(0, described.shard.end_offset - end_offset)

    async def _count_messages(self, holdings: Holdings) -> int:
        record = holdings.record
        if record.purpose is not LedgerPurpose.DATA:
            return 0
        segment = await self._segment(record)
        messages = 0
        for first, last in holdings.lost():
            before = await self._payload(holdings, first - 1) if first else None
            after = await self._payload(holdings, last + 1) if last < holdings.last_entry else None
            start, end = lost_offsets(segment, before, after)
            messages += end - start
        return messages

    async def _payload(self, holdings: Holdings, entry_id: int) -> bytes:
        return bytes(envelope.payload(await read_entry(holdings, self._bookies, entry_id)))

    async def _segment(self, record: LedgerRecord) -> Segment | None:
        metadata = await self._records.shard(record.shard_id)
        chain = [] if metadata is None else await segments(metadata)
        return next((segment for segment in chain if segment.ledger_id == record.ledger_id), None)

    async def _check_not_archived(self, ledger: LedgerRecord) -> None:
        """Raises RpcError if the archive has an intact copy of the ledger's segment, or StoreError if that is unknown.

        Accepting the loss would store placeholders for the lost entries on the bookies. Reads prefer the bookies, so
        consumers would skip those messages instead of reading the archived copy.
        """
        metadata, segment = await self._records.shard(ledger.shard_id), await self._segment(ledger)
        if metadata is None or segment is None or not segment.messages:
            return
        record = metadata.record
        if not record.archive or segment.end_offset > record.archive.end_offset:
            return
        folder = TopicFolder((await self._tier.confirm())[0].store_id, record.topic, record.archive.topic_created_us)
        await self._tier.check_identity()
        shard = await ShardObjects.listed(self._tier, folder, record.shard_id)
        if await shard.has_intact(record.archive.first, segment.first_offset, segment.end_offset):
            raise _refused(
                "no message is lost, because the archive has a copy of this ledger: evict the ledger with "
                f"`magnetar topics policy {record.topic} --local-retention 0`, then set the former value again"
            )

    async def _stop_replication(self, record: LedgerRecord, topic: str) -> None:
        """Marks a topic that is or was replicated as diverged, because the peer may have the only copy of messages."""
        found = await self._topics.find(topic) if topic else None
        if found is None or found.record.is_hidden or found.record.geo == NEVER_LINKED:
            return
        # Accepting the loss of an open ledger also discards the lost entries of the shard's other open ledgers.
        if record.purpose is LedgerPurpose.DATA or record.state is not LedgerState.CLOSED:
            await self._topics.mark_diverged(topic)

    async def _record_tail(self, topic: str, lost: LostTail) -> None:
        """Stores where a partition ends, so that its Kafka consumers resume there."""
        found = await self._topics.find(topic) if topic else None
        if found is None or found.record.is_hidden or not found.record.partitions:
            return
        self._topics.written(await self._topics.change(topic, partial(with_loss, lost=lost)))

    async def _accept(self, record: LedgerRecord, topic: str) -> None:
        if record.state is not LedgerState.CLOSED:
            await self._idle_shards.accept_loss(record.shard_id, partial(self._record_tail, topic))
        elif (found := await self._records.closed_ledger(record.ledger_id)) is not None:
            substitute = partial(substitutes, found.record, await self._segment(found.record))
            check = partial(self._check_unchanged, found)
            await accept_loss(found.record, self._bookies, substitute, check, await self._joined())

    async def _joined(self) -> set[str]:
        """Returns all bookies that were not decommissioned. A bookie without a session may still have the entries."""
        prefix = self._keyspace.cookies_prefix()
        return {self._keyspace.parse_cookie(item.key) async for item in self._records.under(prefix)}

    async def _check_unchanged(self, ledger: StoredLedger) -> None:
        """Raises RecoveryUndecided if the ledger's record has changed since it was read."""
        ledger_id = ledger.record.ledger_id
        still = unchanged(self._keyspace.ledger(ledger_id), ledger.revision)
        if not (await compare_with_present(self._store, self._keyspace, still)).succeeded:
            raise RecoveryUndecided(ledger_id, "the ledger's bookies changed during the request; try again", {})


def _check_responded(response: pb.RecoverLedgerResponse) -> None:
    """Raises RpcError while an unresponsive bookie may have the entries."""
    if response.waits_for:
        names = ", ".join(sorted(response.waits_for))
        first = min(response.waits_for)
        raise _refused(
            f"{names} may have the entries but does not respond: start it again; only if its disk is permanently "
            f"lost, run `magnetar bookies forget-disk {first}`, start it with an empty directory, and repeat this "
            f"command (reason=`{response.waits_for[first]}`)"
        )


def _refused(message: str) -> RpcError:
    return RpcError(common_pb2.ERROR_REASON_REFUSED, message)
