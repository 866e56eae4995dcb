"""Tells the participants of a decided transaction its outcome, with one call per broker.

The coordinator may forget an outcome only when no participant needs it. It therefore retries each participant until
the participant has stored the outcome, or the metadata store proves that the participant's shard no longer exists.
"""

import asyncio
import random
from collections.abc import Collection

import structlog

from magnetar.catalog.errors import rpc_error_of
from magnetar.catalog.internal_topics import TRANSACTION_IDS
from magnetar.metadata.cluster.linearizable import compare_with_present
from magnetar.metadata.cluster.shards import ShardMetadata, ShardNotFound
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import MetadataError, MetadataStore, absent, exists
from magnetar.node.rpc import RpcError
from magnetar.placement.cluster_view import ClusterView
from magnetar.placement.peers import Peers
from magnetar.runtime.backoff import ExponentialBackoff
from magnetar.transactions.participants import Participants
from magnetar.transactions.records import Participant, decode_participants, encode_participants
from magnetar.v1 import common_pb2
from magnetar.v1 import transactions_pb2 as pb

SERVICE = f"/{pb.DESCRIPTOR.services_by_name['TransactionService'].full_name}/"
STORE_S = 4.0
"""How long a broker waits for one of its shards to store an outcome. It is shorter than a call between brokers."""

RETRY_S_MAX = 1.0
_HERE = ""
_MAY_BE_DELETED = (common_pb2.ERROR_REASON_NOT_OWNER, common_pb2.ERROR_REASON_TOPIC_NOT_FOUND)

log = structlog.get_logger("magnetar.transactions")


class Settler:
    """Settles transactions in this broker's shards and, through their owners, in all other shards."""

    def __init__(
        self,
        broker_id: str,
        participants: Participants,
        view: ClusterView,
        peers: Peers,
        store: MetadataStore,
        keyspace: Keyspace,
        rng: random.Random,
    ) -> None:
        self._broker_id = broker_id
        self._participants = participants
        self._view = view
        self._peers = peers
        self._store = store
        self._keyspace = keyspace
        self._rng = rng

    async def settle(self, tag: bytes, committed: bool, unsettled: set[Participant]) -> None:
        """Removes each participant from the set once it has stored the outcome, and returns when the set is empty.

        The caller may add participants in the meantime.
        """
        backoff = ExponentialBackoff(self._rng.random, max_s=RETRY_S_MAX)
        owners: dict[Participant, str] = {}
        while unsettled:
            by_address: dict[str, list[Participant]] = {}
            for one in sorted(unsettled):
                by_address.setdefault(owners[one] if one in owners else self._address_of(one), []).append(one)
            here = by_address.pop(_HERE, [])
            # If the call to a shard's owner fails, the next attempt is made on this broker. That attempt either opens
            # the shard here or finds its new owner.
            owners = dict.fromkeys(unsettled, _HERE)
            await asyncio.gather(
                *(self._try_here(tag, committed, one, unsettled, owners) for one in here),
                *(self._try_at(address, tag, committed, group, unsettled) for address, group in by_address.items()),
            )
            if unsettled:
                await asyncio.sleep(backoff.next_s(at_once=True))

    def _address_of(self, participant: Participant) -> str:
        owner = self._view.owner(participant.shard_id)
        return _HERE if owner is None or owner.owner.broker_id == self._broker_id else owner.address

    async def _try_at(
        self, address: str, tag: bytes, committed: bool, group: list[Participant], unsettled: set[Participant]
    ) -> None:
        request = pb.SettleTransactionRequest(tag=tag, committed=committed, participants=encode_participants(group))
        try:
            response = await self._peers.call(
                address, SERVICE + "SettleTransaction", request, pb.SettleTransactionResponse
            )
        except RpcError:
            return
        unsettled -= decode_participants(response.settled)

    async def _try_here(
        self, tag: bytes, committed: bool, one: Participant, unsettled: set[Participant], owners: dict[Participant, str]
    ) -> None:
        refused = await self._store_here(tag, committed, one)
        if refused is not None and refused.owner:
            owners[one] = refused.owner
        elif refused is None or (refused.reason in _MAY_BE_DELETED and await self._is_deleted(one)):
            unsettled.discard(one)

    async def settle_here(self, tag: bytes, committed: bool, group: Collection[Participant]) -> list[Participant]:
        """Stores the outcome in those of the participants that this broker serves, and returns them."""
        ordered = sorted(group)
        errors = await asyncio.gather(*(self._store_here(tag, committed, one) for one in ordered))
        return [one for one, refused in zip(ordered, errors, strict=True) if refused is None]

    async def _store_here(self, tag: bytes, committed: bool, participant: Participant) -> RpcError | None:
        """Returns None if the participant has stored the outcome, and otherwise the error."""
        try:
            async with asyncio.timeout(STORE_S):
                await self._participants.settle(participant, tag, committed)
        except Exception as error:
            refused = rpc_error_of(error)
            if refused is None and not isinstance(error, TimeoutError):
                log.exception("storing the outcome of a transaction failed", shard=participant.shard_id)
            return refused or RpcError(common_pb2.ERROR_REASON_UNAVAILABLE, "the outcome was not stored")
        return None

    async def _is_deleted(self, participant: Participant) -> bool:
        """Returns whether the metadata store proves that the topic has no such shard.

        A read could be stale, so a transaction in the metadata store confirms that the shard's record is absent. If the
        record of the internal topic is absent too, the metadata was lost and may yet be restored.
        """
        keyspace = self._keyspace
        try:
            try:
                found = await ShardMetadata.load(self._store, keyspace, participant.shard_id)
            except ShardNotFound:
                compares = [absent(keyspace.shard(participant.shard_id)), exists(keyspace.topic(TRANSACTION_IDS))]
                return (await compare_with_present(self._store, keyspace, *compares)).succeeded
        except MetadataError:
            return False
        return found.record.topic != participant.topic
