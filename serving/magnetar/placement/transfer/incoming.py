"""The target's side of the hand-off protocol (`hand_off.py`): shards that other brokers are about to hand off.

An expected shard is opened like any other (`served_shards.py`). The number of expected shards is limited.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress

import structlog

from magnetar.catalog.errors import RETRY_AFTER_MS, topic_of_shard
from magnetar.catalog.topics import TopicCatalog
from magnetar.managed_log.recovery import Inheritance
from magnetar.metadata.cluster.shards import ClaimLost, ShardMetadata, ShardNotFound
from magnetar.metadata.model.records import Owner
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, RpcError, invalid_argument, unavailable
from magnetar.placement.cluster_view import ClusterView
from magnetar.placement.ownership import Ownership
from magnetar.placement.peers import ADMIN_SERVICE, Peers
from magnetar.placement.served_shards import CLOSE_S, Arrival, ServedShards
from magnetar.placement.transfer.hand_off import SILENCE_S, Expectation, HandOffStep, SourceResponse
from magnetar.placement.transfer.hand_off_messages import inheritance_of, ledger_message
from magnetar.shard.metrics import BrokerMetrics
from magnetar.shard.subscriptions.shard_subscriptions import Consumers
from magnetar.v1 import admin_pb2 as pb
from magnetar.v1 import common_pb2

EXPECTED_MAX = 64
"""Maximum number of shards expected at a time. The broker rejects further hand-offs."""

EXPECT_S = 2 * CLOSE_S
"""How long the broker waits for a shard while its source reports that the hand-off is still in progress."""

BATCH_S = 2.0
"""How long a slow shard may delay the response for the other shards of a batch."""

REPORT_S = 0.1
"""How long to wait for the source's report after a watch has shown this broker as the owner."""

log = structlog.get_logger("magnetar.hand_off")


class Incoming:
    """A shard that this broker expects. `ready` is the response that it sent to the source."""

    def __init__(
        self, shard_id: int, topic: str, epoch: int, source: Owner, address: str, ready: pb.ReceiveShardResponse
    ) -> None:
        self.shard_id = shard_id
        self.topic = topic
        self.epoch = epoch
        self.source = source
        self.address = address
        self.ready = ready
        self.expectation = Expectation()
        self.inheritance: Inheritance | None = None
        self.consumers: Consumers | None = None
        self.changed = asyncio.Event()


class ExpectedShards:
    """Tracks each expected shard from the call to `expect` until the shard has arrived or been claimed."""

    def __init__(
        self,
        broker_id: str,
        ownership: Ownership,
        view: ClusterView,
        served: ServedShards,
        topics: TopicCatalog,
        peers: Peers,
        metrics: BrokerMetrics,
    ) -> None:
        self._broker_id = broker_id
        self._ownership = ownership
        self._view = view
        self._served = served
        self._topics = topics
        self._peers = peers
        self._metrics = metrics
        self._incoming: dict[int, Incoming] = {}

    def stop(self) -> None:
        """Stops waiting."""
        for incoming in self._incoming.values():
            incoming.expectation.reported = False
            incoming.changed.set()

    @rpc("ReceiveShard", needs=Rule.BROKERS, changes=Changes.ROUTINE)
    async def receive_shard(self, request: pb.ReceiveShardRequest, _context: Context) -> pb.ReceiveShardResponse:
        return await self.expect(request)

    async def expect(self, request: pb.ReceiveShardRequest) -> pb.ReceiveShardResponse:
        """Starts expecting the shard, which counts as opening from now on. Raises RpcError."""
        topic = topic_of_shard(request.topic)
        record = await self._topics.get(topic)
        source = Owner(request.source.broker_id, request.source.session)
        if (ready := self._responded(request.shard_id, source, request.epoch + 1)) is not None:
            return ready
        await self._served.wait_while_busy(request.shard_id)
        ledger = await self._served.plan_ledger(record, request.shard_id, request.epoch + 1)
        # The broker may have begun to stop during the waits above. Check that now, and await nothing afterwards.
        session = self._ownership.require_session()
        self._check_expectable(request.shard_id)
        ready = pb.ReceiveShardResponse(session=session.session)
        if ledger is not None:
            ready.ledger.CopyFrom(ledger_message(ledger))
        incoming = Incoming(request.shard_id, topic, request.epoch + 1, source, request.source_address, ready)
        self._incoming[request.shard_id] = incoming
        self._served.expect(request.shard_id, lambda: self._arrival(incoming))
        return ready

    def _responded(self, shard_id: int, source: Owner, epoch: int) -> pb.ReceiveShardResponse | None:
        """Returns the response to an earlier request for the same hand-off, if it is still valid.

        If that response reached the source too late, the source repeats its request. This broker is then still
        expecting the shard, because the source responds to queries that the hand-off is in progress.
        """
        incoming = self._incoming.get(shard_id)
        if incoming is None or (incoming.source, incoming.epoch) != (source, epoch):
            return None
        is_valid = incoming.ready.session == self._ownership.require_session().session
        return incoming.ready if is_valid and incoming.expectation.next_step() is HandOffStep.WAIT else None

    def _check_expectable(self, shard_id: int) -> None:
        """Raises RpcError(UNAVAILABLE) if the shard is not closed here, or if too many shards are already expected."""
        if not self._served.is_closed(shard_id):
            raise unavailable(
                "the target broker cannot receive the shard, which is already open, opening or closing there "
                f"(shard=`{shard_id}`)",
                retry_after_ms=RETRY_AFTER_MS,
            )
        if len(self._incoming) >= EXPECTED_MAX:
            raise unavailable(
                "too many shards are being handed off to this broker: try again", retry_after_ms=RETRY_AFTER_MS
            )

    @rpc("TakeShard", needs=Rule.BROKERS, changes=Changes.ROUTINE)
    async def take_shard(self, request: pb.TakeShardRequest, _context: Context) -> pb.TakeShardResponse:
        """Handles the source's report. If the shard was handed off, responds once this broker serves it."""
        if not request.shard_id:
            raise invalid_argument("the request must name the shard: set shard_id")
        consumers = {one.subscription: list(one.consumers) for one in request.consumers}
        incoming = self._incoming.get(request.shard_id)
        if incoming is not None and request.epoch not in (0, incoming.epoch):
            return pb.TakeShardResponse()  # The report concerns an earlier hand-off.
        if incoming is not None:
            incoming.expectation.reported = request.passed_on
            incoming.consumers = consumers
            if request.HasField("inheritance"):
                incoming.inheritance = inheritance_of(request.inheritance)
            incoming.changed.set()
        if request.passed_on:
            with suppress(ShardNotFound):  # A sealed shard can be received and retired before the report arrives.
                shard = await self._served.open(request.shard_id)
                if incoming is None:
                    shard.expect_consumers(consumers)
        return pb.TakeShardResponse()

    @rpc("HandOffShards", needs=Rule.BROKERS, changes=Changes.ROUTINE)
    async def hand_off_shards(self, request: pb.HandOffShardsRequest, context: Context) -> pb.HandOffShardsResponse:
        """Handles several requests concurrently. The source repeats those that get no response, and sees the error."""
        if not 0 < len(request.receive) + len(request.take) <= EXPECTED_MAX:
            raise invalid_argument(f"the request must name 1 to {EXPECTED_MAX} shards: set receive or take")
        response = pb.HandOffShardsResponse()

        async def receive(one: pb.ReceiveShardRequest) -> None:
            ready = await self.expect(one)
            response.ready[one.shard_id].CopyFrom(ready)

        async def take(one: pb.TakeShardRequest) -> None:
            taken = await self.take_shard(one, context)
            response.taken[one.shard_id].CopyFrom(taken)

        with suppress(TimeoutError):
            async with asyncio.timeout(BATCH_S):
                await asyncio.gather(*map(receive, request.receive), *map(take, request.take), return_exceptions=True)
        return response

    def owners_changed(self, shards: Iterable[int]) -> None:
        """Called when a watch shows that the owners of these shards may have changed."""
        for shard_id in shards:
            incoming = self._incoming.get(shard_id)
            if incoming is not None and self._view.recorded_owner(shard_id) == self._ownership.session:
                incoming.expectation.recorded = True
                incoming.changed.set()

    async def _arrival(self, incoming: Incoming) -> tuple[ShardMetadata, Arrival | None]:
        """Waits until this broker owns the shard, and returns its metadata.

        The Arrival is None if the shard was claimed rather than handed off. Raises the errors of `Ownership.claim`.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + EXPECT_S
        expectation = incoming.expectation
        try:
            while (step := expectation.next_step()) is HandOffStep.WAIT and loop.time() < deadline:
                if not await _changed_within(incoming, SILENCE_S):
                    expectation.source = await self.ask_source(incoming.address, incoming.shard_id)
            if step is HandOffStep.ACCEPT and expectation.reported is None:
                await _changed_within(incoming, REPORT_S)
            return await self._accept_or_claim(incoming, step)
        finally:
            del self._incoming[incoming.shard_id]

    async def _accept_or_claim(self, incoming: Incoming, step: HandOffStep) -> tuple[ShardMetadata, Arrival | None]:
        if step is HandOffStep.ACCEPT:
            try:
                metadata = await self._ownership.accept(incoming.shard_id, incoming.epoch)
                return metadata, Arrival(incoming.inheritance, incoming.consumers)
            except ClaimLost as error:
                log.info("expected shard was not handed off", shard=incoming.shard_id, problem=str(error))
        if step is HandOffStep.FENCE:
            self._metrics.hand_offs.labels("fenced").inc()
            return await self._ownership.claim_from(incoming.shard_id, incoming.source), None
        return await self._ownership.claim(incoming.shard_id), None

    async def ask_source(self, address: str, shard_id: int) -> SourceResponse:
        """Asks the broker at `address` whether it is still handing off the shard to this broker."""
        request = pb.AskHandOffRequest(shard_id=shard_id, to_broker_id=self._broker_id)
        try:
            response = await self._peers.call(
                address, ADMIN_SERVICE + "AskHandOff", request, pb.AskHandOffResponse, timeout_s=SILENCE_S
            )
        except RpcError as refused:
            return (
                SourceResponse.SILENT
                if refused.reason == common_pb2.ERROR_REASON_UNAVAILABLE
                else SourceResponse.NOT_HANDING_OFF
            )
        return SourceResponse.HANDING_OFF if response.under_way else SourceResponse.NOT_HANDING_OFF


async def _changed_within(incoming: Incoming, seconds: float) -> bool:
    """Waits until a report or a watch changes the expectation. Returns False on timeout."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await incoming.changed.wait()
    changed = incoming.changed.is_set()
    incoming.changed.clear()
    return changed
