"""Moves shards between brokers. This is the source's side of the hand-off protocol described in `hand_off.py`.

Each hand-off runs in its own task, so cancelling a caller does not stop it. The target's side is in `incoming.py`.
"""

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass

import structlog

from magnetar.catalog.errors import RETRY_AFTER_MS, not_owner
from magnetar.managed_log.errors import LogReleased
from magnetar.managed_log.recovery import Inheritance
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.cluster.shards import ShardNotFound
from magnetar.metadata.model.records import LedgerRecord, Owner, ShardRecord
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, RpcError, invalid_argument, unavailable
from magnetar.placement.cluster_view import ClusterView, LiveBroker
from magnetar.placement.ownership import Ownership
from magnetar.placement.peers import ADMIN_SERVICE, Peers
from magnetar.placement.served_shards import CLOSE_ERRORS, CLOSE_S, ServedShards
from magnetar.placement.transfer.hand_off import SourceResponse
from magnetar.placement.transfer.hand_off_messages import consumers_message, inheritance_message, ledger_of
from magnetar.placement.transfer.incoming import ExpectedShards
from magnetar.placement.transfer.target_calls import READY_S, TAKE_S, TargetCalls
from magnetar.runtime.shielding import shield
from magnetar.shard.metrics import BrokerMetrics
from magnetar.shard.shard import ServedShard
from magnetar.v1 import admin_pb2 as pb
from magnetar.v1 import common_pb2, metadata_pb2

HAND_OFFS_MAX = 64
"""Maximum number of concurrent hand-offs."""

MOVE_ATTEMPTS = 3
MOVE_AGAIN = (common_pb2.ERROR_REASON_NOT_OWNER, common_pb2.ERROR_REASON_UNAVAILABLE)
"""Errors after which a move is retried, because the records may have changed by then."""

MOVE_S = READY_S + CLOSE_S + TAKE_S
"""Timeout for a shard to arrive at its new owner."""

log = structlog.get_logger("magnetar.hand_off")


@dataclass(frozen=True, slots=True)
class Moved:
    """The result of a move.

    Attributes:
        source: The former owner, or "" if there was none.
        paused_s: How long the shard was not served.
    """

    source: str
    paused_s: float = 0.0


class HandOffTask:
    """Runs the hand-offs of one broker. `open_again` reopens shards in the background after a failed hand-off."""

    def __init__(
        self,
        broker_id: str,
        ownership: Ownership,
        view: ClusterView,
        served: ServedShards,
        expected: ExpectedShards,
        peers: Peers,
        records: ClusterRecords,
        metrics: BrokerMetrics,
        open_again: Callable[[Iterable[int]], None],
    ) -> None:
        self._broker_id = broker_id
        self._ownership = ownership
        self._view = view
        self._served = served
        self._expected = expected
        self._peers = peers
        self._records = records
        self._metrics = metrics
        self._open_again = open_again
        self._outgoing: dict[int, tuple[str, asyncio.Task[Moved]]] = {}
        self._targets: dict[str, TargetCalls] = {}

    async def stop(self) -> None:
        """Waits for the hand-offs in progress."""
        await asyncio.gather(*self.tasks(), return_exceptions=True)

    def tasks(self) -> set[asyncio.Task[Moved]]:
        """Returns the tasks of the hand-offs in progress."""
        return {task for _, task in self._outgoing.values()}

    # --- moving ---

    @rpc("MoveShard", needs=Rule.MOVE, changes=Changes.AUDITED)
    async def move_shard(self, request: pb.MoveShardRequest, _context: Context) -> pb.MoveShardResponse:
        if request.passed_on:
            moved = await self._move(request.shard_id, request.to_broker_id, request.reason, forwarded=True)
        else:
            moved = await self.move(request.shard_id, request.to_broker_id, request.reason)
        return pb.MoveShardResponse(from_broker_id=moved.source, paused_s=moved.paused_s)

    async def move(self, shard_id: int, target: str, reason: str) -> Moved:
        """Moves a shard to the broker `target`, whichever broker owns it.

        Raises RpcError, or an error of the store.
        """
        self._ownership.require_session()
        try:
            async with asyncio.timeout(MOVE_S):
                for _ in range(MOVE_ATTEMPTS):
                    try:
                        return await self._move(shard_id, target, reason)
                    except RpcError as refused:
                        if refused.reason not in MOVE_AGAIN:
                            raise
                        failure = refused
        except TimeoutError:
            failure = unavailable(
                f"the shard did not move within {MOVE_S:g} s, but the move may still complete: check its owner with "
                f"`magnetar topics describe` (shard=`{shard_id}`)"
            )
        raise failure

    async def _move(self, shard_id: int, target_id: str, reason: str, *, forwarded: bool = False) -> Moved:
        target = self._target(target_id)
        metadata = await self._records.shard(shard_id)
        try:
            if metadata is None:
                raise ShardNotFound(shard_id)
            return await self._move_recorded(metadata.record, target, reason, forwarded)
        except ShardNotFound:
            raise invalid_argument(
                f"there is no such shard: see `magnetar topics describe` (shard=`{shard_id}`)"
            ) from None

    async def _move_recorded(self, record: ShardRecord, target: LiveBroker, reason: str, forwarded: bool) -> Moved:
        """Asks the owner to hand off the shard.

        If the owner is gone or unresponsive, asks the target to claim the shard.
        """
        shard_id = record.shard_id
        owner = None if record.owner is None else self._view.living(record.owner)
        if owner is not None and owner.owner == target.owner:
            return Moved(owner.owner.broker_id)
        if owner is not None and self._is_me(owner):
            return await self.hand_off(shard_id, target, reason)
        if owner is None and self._is_me(target):
            await self._served.open(shard_id, preferred_or_not=True)
            return Moved("")
        if forwarded:
            raise not_owner(shard_id, "" if owner is None else owner.address)
        if owner is not None and await self._expected.ask_source(owner.address, shard_id) is SourceResponse.SILENT:
            await self._take_from_silent(owner, target, record)
            return Moved(owner.owner.broker_id)
        to_broker_id = target.owner.broker_id
        request = pb.MoveShardRequest(shard_id=shard_id, to_broker_id=to_broker_id, reason=reason, passed_on=True)
        response = await self._peers.call(
            (owner or target).address, ADMIN_SERVICE + "MoveShard", request, pb.MoveShardResponse, timeout_s=MOVE_S
        )
        return Moved(response.from_broker_id, response.paused_s)

    def _is_me(self, broker: LiveBroker) -> bool:
        return broker.owner.broker_id == self._broker_id

    def _target(self, broker_id: str) -> LiveBroker:
        found = next((broker for broker in self._view.brokers() if broker.owner.broker_id == broker_id), None)
        if found is None:
            raise invalid_argument(f"there is no such broker: see `magnetar brokers list` (broker=`{broker_id}`)")
        if found.unfit:
            raise invalid_argument(f"the broker is unfit: see `magnetar cluster health` (broker=`{broker_id}`)")
        if found.leaving:
            raise invalid_argument(f"the broker is stopping: choose another target broker (broker=`{broker_id}`)")
        if self._view.drained(broker_id):
            raise invalid_argument(f"the broker is being drained: undrain it first (broker=`{broker_id}`)")
        return found

    async def _take_from_silent(self, owner: LiveBroker, target: LiveBroker, record: ShardRecord) -> None:
        """Moves a shard away from an unresponsive owner by telling the target to expect it.

        The target then also finds the owner unresponsive, claims the shard and fences its ledgers.
        """
        log.warning("owner is silent", shard=record.shard_id, owner=owner.owner.broker_id)
        await self._ask_target(target, record, owner)
        if self._is_me(target):
            await self._served.open(record.shard_id)
            return
        request = pb.DescribeShardRequest(topic=record.topic, shard_id=record.shard_id)
        method = ADMIN_SERVICE + "DescribeShard"
        await self._peers.call(target.address, method, request, pb.DescribeShardResponse, timeout_s=TAKE_S)

    # --- handing off ---

    async def hand_off(self, shard_id: int, target: LiveBroker, reason: str) -> Moved:
        """Hands off one of this broker's shards, whether or not it is open.

        Raises RpcError, ShardNotFound or a metadata store error if the shard stays here or its new owner is unknown.
        """
        await self._served.wait_while_busy(shard_id)
        shard = self._served.get(shard_id)
        if shard is None:
            return await self._transfer_closed(shard_id, target, reason)
        return await self._hand_off_open(shard, target, reason)

    def is_handing_off(self, shard_id: int) -> bool:
        return shard_id in self._outgoing

    async def wait_while_handing_off(self, shard_id: int) -> None:
        while (known := self._outgoing.get(shard_id)) is not None:
            await asyncio.wait({known[1]})

    async def _transfer_closed(self, shard_id: int, target: LiveBroker, reason: str) -> Moved:
        """Transfers a closed shard to the target in one transaction. The shard stays closed."""
        await self._served.transfer_closed(shard_id, target.owner)
        self._metrics.hand_offs.labels("unopened").inc()
        log.info("closed shard handed off", shard=shard_id, to=target.owner.broker_id, reason=reason)
        return Moved(self._broker_id)

    async def _hand_off_open(self, shard: ServedShard, target: LiveBroker, reason: str) -> Moved:
        """Hands off a shard that is served here; on return the target serves it.

        Raises RpcError if it stays here, or if its new owner is not known.
        """
        known = self._outgoing.get(shard.shard_id)
        if shard.is_resharding:
            raise unavailable(
                f"a split or merge of the shard is in progress: try again (shard=`{shard.shard_id}`)",
                retry_after_ms=RETRY_AFTER_MS,
            )
        if known is None:
            if len(self._outgoing) >= HAND_OFFS_MAX:
                raise unavailable("too many shards are being handed off: try again", retry_after_ms=RETRY_AFTER_MS)
            task = asyncio.create_task(self._run_hand_off(shard, target, reason), name=f"hand off {shard.shard_id}")
            self._outgoing[shard.shard_id] = target.owner.broker_id, task
            task.add_done_callback(lambda done: self._hand_off_ended(shard.shard_id, done))
        else:
            to, task = known
            if to != target.owner.broker_id:
                raise unavailable(
                    f"the shard is being handed off to another broker: try again (shard=`{shard.shard_id}` to=`{to}`)",
                    retry_after_ms=RETRY_AFTER_MS,
                )
        return await shield(task)

    def _hand_off_ended(self, shard_id: int, task: asyncio.Task[Moved]) -> None:
        del self._outgoing[shard_id]
        if not task.cancelled():
            task.exception()  # Mark the exception as retrieved, since there may be no waiting caller left.

    async def _run_hand_off(self, shard: ServedShard, target: LiveBroker, reason: str) -> Moved:
        facts = {"shard": shard.shard_id, "topic": shard.topic, "to": target.owner.broker_id, "reason": reason}
        me = self._ownership.me
        if me is None:
            raise unavailable(
                "this broker has lost its session and cannot hand off shards: try again", retry_after_ms=RETRY_AFTER_MS
            )
        ready = await self._ask_target(target, shard.log.record, me)
        new_owner = Owner(target.owner.broker_id, ready.session)
        loop = asyncio.get_running_loop()
        began = loop.time()
        consumers = shard.consumers()
        report = pb.TakeShardRequest(
            shard_id=shard.shard_id,
            passed_on=True,
            consumers=consumers_message(consumers),
            epoch=shard.log.record.epoch + 1,
        )
        try:
            inheritance = await self._transfer_open(shard, new_owner, target.address, ledger_of(ready))
        except RpcError:
            self._metrics.hand_offs.labels("stayed").inc()
            report.passed_on = False
            with suppress(RpcError):
                await self._report(target, report)
            raise
        if inheritance is not None:
            report.inheritance.CopyFrom(inheritance_message(inheritance))
        passed_s = loop.time() - began
        with suppress(RpcError):
            # A failed report is harmless: the target already owns the shard, and its watch will tell it so.
            await self._report(target, report)
        paused_s = loop.time() - began
        self._metrics.hand_offs.labels("passed on").inc()
        self._metrics.hand_off_pause.observe(paused_s)
        log.info("shard handed off", passed_s=round(passed_s, 4), paused_s=round(paused_s, 4), **facts)
        return Moved(self._broker_id, paused_s)

    async def _transfer_open(
        self, shard: ServedShard, new_owner: Owner, address: str, ledger: LedgerRecord | None
    ) -> Inheritance | None:
        """Runs the hand-off transaction, and raises RpcError if it fails.

        Returns the state for the new owner, or None if the transaction was applied but that state is not available.
        """
        try:
            async with asyncio.timeout(CLOSE_S):
                inheritance = await shard.hand_off(new_owner, address, ledger)
        except (*CLOSE_ERRORS, TimeoutError) as error:
            if isinstance(error, LogReleased) and error.released.owner == new_owner:
                return None
            log.warning(
                "shard was not handed off", shard=shard.shard_id, problem=str(error) or "the hand-off timed out"
            )
            self._open_again([shard.shard_id])
            raise unavailable(
                f"the shard could not be handed off: {error or 'timed out'} (shard=`{shard.shard_id}`)",
                retry_after_ms=RETRY_AFTER_MS,
            ) from error
        finally:
            # This broker stops serving the shard in every case. The next owner, possibly this broker, opens it.
            shard.log.ownership.abandon()
            shard.release("the shard could not be handed off")
            self._served.remove(shard)
        return inheritance

    async def _ask_target(self, target: LiveBroker, record: ShardRecord, source: LiveBroker) -> pb.ReceiveShardResponse:
        """Tells the target to expect the shard. If this raises RpcError, nothing has changed."""
        request = pb.ReceiveShardRequest(
            shard_id=record.shard_id,
            topic=record.topic,
            epoch=record.epoch,
            source=metadata_pb2.Owner(broker_id=source.owner.broker_id, session=source.owner.session),
            source_address=source.address,
        )
        if self._is_me(target):
            return await self._expected.expect(request)
        return await self._calls_to(target).receive(request)

    async def _report(self, target: LiveBroker, report: pb.TakeShardRequest) -> None:
        await self._calls_to(target).take(report)

    def _calls_to(self, target: LiveBroker) -> TargetCalls:
        if target.address not in self._targets:
            self._targets = {address: calls for address, calls in self._targets.items() if self._view.at(address)}
            self._targets[target.address] = TargetCalls(self._peers, target.address)
        return self._targets[target.address]

    @rpc("AskHandOff", needs=Rule.BROKERS, changes=Changes.ROUTINE)
    async def ask_hand_off(self, request: pb.AskHandOffRequest, _context: Context) -> pb.AskHandOffResponse:
        if not request.to_broker_id:
            raise invalid_argument("the request must name the broker that expects the shard: set to_broker_id")
        to, _ = self._outgoing.get(request.shard_id, ("", None))
        in_flight = to == request.to_broker_id and bool(to)
        return pb.AskHandOffResponse(under_way=in_flight)
