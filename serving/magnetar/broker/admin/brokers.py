"""Admin handlers for brokers: list, drain, undrain and forget.

Draining a broker moves all its shards to other brokers. A drain is a record in the metadata store, which the drained
broker watches (`placement/transfer/drainer.py`). Any broker can write the record.
"""

from collections import Counter
from collections.abc import Callable, Container, Mapping

from magnetar.broker.health.down_servers import down_broker
from magnetar.catalog.errors import RETRY_AFTER_MS, operation_refused
from magnetar.metadata import listing
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.cluster.last_seen import LastSeenRecords
from magnetar.metadata.cluster.linearizable import compare_with_present
from magnetar.metadata.deletion import deleting
from magnetar.metadata.model.codec import decode_broker
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import BrokerRegistration, Owner, ShardRecord
from magnetar.metadata.store import Delete, KeyValue, MetadataStore, Put, absent, exists
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, invalid_argument, unavailable
from magnetar.placement.cluster_view import preferred_broker
from magnetar.runtime.clock import wall_clock_us
from magnetar.v1 import admin_pb2 as pb


class BrokerAdmin:
    def __init__(self, store: MetadataStore, keyspace: Keyspace, now_us: Callable[[], int] = wall_clock_us) -> None:
        self._now_us = now_us
        self._last_seen = LastSeenRecords(store, keyspace)
        self._store = store
        self._keyspace = keyspace
        self._records = ClusterRecords(store, keyspace)

    @rpc("ListBrokers", needs=Rule.VIEW, changes=Changes.NOTHING)
    async def list_brokers(self, _request: pb.ListBrokersRequest, _context: Context) -> pb.ListBrokersResponse:
        response = pb.ListBrokersResponse()
        drained = await self._drained()
        for owner, broker in (await self._brokers()).values():
            owned = listing.pages(self._store, self._keyspace.owned_prefix(owner))
            response.brokers.add(
                broker_id=broker.broker_id,
                address=broker.address,
                http_address=broker.http_address,
                version=broker.version,
                shards=sum([len(page.items) async for page in owned]),
                state=_state(broker, drained),
            )
        response.crashed.extend(map(down_broker, await self._last_seen.crashed(self._now_us())))
        return response

    @rpc("ForgetBroker", needs=Rule.OPERATE, changes=Changes.AUDITED)
    async def forget(self, request: pb.ForgetBrokerRequest, _context: Context) -> pb.ForgetBrokerResponse:
        if not request.broker_id:
            raise invalid_argument("the request names no broker: see `magnetar brokers list`")
        if request.broker_id in await self._brokers():
            raise operation_refused(f"the broker is running: stop it to remove it (broker=`{request.broker_id}`)")
        if not request.dry_run:  # Kafka's clients would otherwise still see the broker as an offline replica.
            is_gone = absent(self._keyspace.broker(request.broker_id))
            await self._store.txn([is_gone], [Delete(self._keyspace.kafka_node(request.broker_id))])
        for record in await self._last_seen.crashed(self._now_us()):
            if record.broker_id == request.broker_id:
                return pb.ForgetBrokerResponse(was_crashed=request.dry_run or await self._last_seen.forget(record))
        return pb.ForgetBrokerResponse()

    @rpc("DrainBroker", needs=Rule.OPERATE, changes=Changes.AUDITED)
    async def drain(self, request: pb.DrainBrokerRequest, _context: Context) -> pb.DrainBrokerResponse:
        """Drains a broker.

        The transaction verifies that another broker remains. If the last two brokers are drained simultaneously, one
        request fails.
        """
        brokers, drained = await self._brokers(), await self._drained()
        owner = _known(brokers, request.broker_id)
        others = [name for name in brokers if name != request.broker_id and _may_have_shards(brokers[name][1], drained)]
        if not others:
            raise operation_refused(
                "no other broker can take over this broker's shards: start or undrain another broker "
                f"(broker=`{request.broker_id}`)"
            )
        shares: Counter[str] = Counter()
        async for record in self._records.shards():
            if isinstance(record, ShardRecord) and record.owner == owner:
                shares[preferred_broker(record.shard_id, others) or ""] += 1
        if not request.dry_run:
            stays = [exists(self._keyspace.broker(others[0])), absent(self._keyspace.broker_drain(others[0]))]
            drain = Put(self._keyspace.broker_drain(request.broker_id), b"")
            if not (await self._store.txn(stays, [drain])).succeeded:
                raise unavailable(
                    "the request conflicted with another change to the brokers: try again",
                    retry_after_ms=RETRY_AFTER_MS,
                )
        parts = [pb.BrokerShare(broker_id=name, shards=shares[name]) for name in sorted(shares)]
        return pb.DrainBrokerResponse(shards=shares.total(), shares=parts)

    @rpc("UndrainBroker", needs=Rule.OPERATE, changes=Changes.AUDITED)
    async def undrain(self, request: pb.UndrainBrokerRequest, _context: Context) -> pb.UndrainBrokerResponse:
        found = await self._drain_of(request.broker_id)
        if found is None and not request.dry_run:
            present = await compare_with_present(self._store, self._keyspace)
            found = await self._drain_of(request.broker_id, present.revision)
        if found is None:
            _known(await self._brokers(), request.broker_id)
        elif not request.dry_run:
            async with deleting(self._store, found.key, found.mod_revision):
                await self._store.txn([], [Delete(found.key)])
        return pb.UndrainBrokerResponse(was_draining=found is not None)

    async def _drain_of(self, broker_id: str, at_least: int = 0) -> KeyValue | None:
        drains = listing.items(self._store, self._keyspace.broker_drains_prefix(), at_least=at_least)
        return {self._keyspace.parse_broker_drain(item.key): item async for item in drains}.get(broker_id)

    async def _brokers(self) -> dict[str, tuple[Owner, BrokerRegistration]]:
        found = {}
        async for item in self._records.under(self._keyspace.brokers_prefix()):
            broker = decode_broker(item.value)
            found[broker.broker_id] = Owner(broker.broker_id, item.create_revision), broker
        return found

    async def _drained(self) -> set[str]:
        return {
            self._keyspace.parse_broker_drain(item.key)
            async for item in self._records.under(self._keyspace.broker_drains_prefix())
        }


def _known(brokers: Mapping[str, tuple[Owner, BrokerRegistration]], broker_id: str) -> Owner:
    """Returns the session of the named broker. Raises RpcError if there is no such broker."""
    if broker_id not in brokers:
        known = ", ".join(sorted(brokers))
        raise operation_refused(f"there is no such broker: choose one of {known} (broker=`{broker_id}`)")
    return brokers[broker_id][0]


def _may_have_shards(broker: BrokerRegistration, drained: Container[str]) -> bool:
    return not broker.leaving and broker.broker_id not in drained


def _state(broker: BrokerRegistration, drained: Container[str]) -> pb.BrokerState:
    if broker.leaving:
        return pb.BROKER_STATE_LEAVING
    return pb.BROKER_STATE_DRAINING if broker.broker_id in drained else pb.BROKER_STATE_SERVING
