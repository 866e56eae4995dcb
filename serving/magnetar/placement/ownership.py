"""Shard ownership: the broker's session, and the claims that the broker makes under that session.

1. The broker's session is its registration key in the metadata store, which disappears when the broker's lease expires.
   To *claim* a shard is to write that session into the shard's record as the owner. Without a session the broker claims
   nothing, but continues to serve open shards.
2. A shard is claimed at first use. If another live session owns it, requests are redirected to that broker. Otherwise
   the shard's *preferred broker*, which is computed from the shard's id, claims it, and the other brokers redirect to
   the preferred broker. The preferred broker and the information from metadata watches are only hints. The claim
   transaction decides, and a broker whose claim fails reads the record again.
3. After losing a session, the broker writes its new session into the records of the shards that it still serves. Unlike
   a claim, this does not increment a shard's epoch, so the broker's open ledgers stay usable.
4. A stopping broker announces this in its registration and claims no more shards. It hands off each shard in the
   transaction that closes the shard's log, so no other broker has to wait for a lease or recover anything.
5. An unfit broker (see `detection/fitness.py`) is preferred for no shard while another broker accepts shards.

Three rules make a claim safe. First, every transaction on a shard compares and writes the shard's record, even if it is
unchanged. A delayed request and its retry therefore cannot both be applied, and the revision shows whether a request
without a response was applied. Second, the new epoch exceeds those of all open ledgers. A recovery without a claim
raises only the ledger's epoch, and bookies would reject an owner with a lower one. Third, opening a shard reads the
topic's subscriptions, which may have changed while it had no owner. Otherwise a new subscription would miss messages,
and a deleted one would retain them forever.

A shard can be claimed from an unresponsive broker that still has a session, and the new owner may append messages or
carry out a seek. A broker therefore checks for fences before it reports the end of a log, and before it accepts a
consumer that reports an unknown seek. Without an open ledger, it checks the shard's record with a transaction, because
a read can be stale.
"""

import asyncio
import random
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace

import structlog

from magnetar.catalog.errors import RETRY_AFTER_MS, not_owner
from magnetar.metadata.cluster.shards import ClaimLost, ShardMetadata, ShardSnapshot, read_shards
from magnetar.metadata.model.codec import DamagedRecord, decode_broker, encode_broker
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import BrokerRegistration, Owner, ShardRecord
from magnetar.metadata.store import MetadataError, MetadataStore
from magnetar.metadata.txns.shards import ShardTxn
from magnetar.node.registration import Registration
from magnetar.node.rpc import unavailable
from magnetar.placement.cluster_view import ClusterView, LiveBroker

CLAIM_ATTEMPTS = 8
"""Maximum number of attempts at a claim when the shard's record changes concurrently."""

LEAVE_S = 1.0
"""Timeout for announcing in the store that this broker is stopping.

If the announcement fails, other brokers learn from this broker's redirects that it is stopping.
"""

log = structlog.get_logger("magnetar.ownership")


class Ownership:
    """Holds one broker's session and claims shards under it, following the rules in the module docstring."""

    def __init__(
        self,
        store: MetadataStore,
        keyspace: Keyspace,
        view: ClusterView,
        broker_id: str,
        lease_s: float,
        rng: random.Random,
        *,
        on_session: Callable[[Owner], None] = lambda session: None,
        on_lost: Callable[[], None] = lambda: None,
    ) -> None:
        """`on_lost` is called when a session is lost, and `on_session` with each session that replaces a lost one."""
        self.broker_id = broker_id
        self._store = store
        self._keyspace = keyspace
        self._view = view
        self._lease_s = lease_s
        self._rng = rng
        self._on_session = on_session
        self._on_lost = on_lost
        self._record = BrokerRegistration(broker_id, "")
        self._registration: Registration | None = None
        self._session: Owner | None = None
        self._leaving = False
        self.latest_session = 0
        """The number of the current session, or of the last one if it was lost."""
        self.fit = asyncio.Event()
        """Set unless the broker is unfit."""
        self.fit.set()

    async def register(self, record: BrokerRegistration) -> None:
        """Registers the broker, which starts its session. Raises IdInUse or MetadataUnavailable."""
        self._record = record
        registration = Registration(
            self._store,
            self._keyspace.broker(self.broker_id),
            encode_broker(record),
            self._lease_s,
            on_session=self._session_began,
            on_lost=self._session_lost,
        )
        await registration.register()
        self._registration = registration

    async def leave(self) -> None:
        """Stops claiming shards, and announces to the other brokers that this broker is stopping."""
        self._leaving = True
        self._record = replace(self._record, leaving=True, unfit="")
        if self._registration is not None:
            with suppress(MetadataError, TimeoutError):
                async with asyncio.timeout(LEAVE_S):
                    await self.announce()

    async def announce(self) -> None:
        """Writes this broker's registration again. Raises MetadataUnavailable."""
        assert self._registration is not None
        await self._registration.update(encode_broker(self._record))

    @property
    def is_stopping(self) -> bool:
        return self._leaving

    @property
    def unfit(self) -> str:
        """Why this broker is unfit to own shards, or "" if it is fit."""
        return self._record.unfit

    def register_again(self, ended: Owner, unfit: str) -> None:
        """Replaces a session that a broker has ended. Does nothing if that is not the current session."""
        if ended == self._session and self._registration is not None:
            self._set_unfit(unfit)
            self._registration.register_again(encode_broker(self._record))

    async def become_fit(self) -> None:
        """Accepts shards again. If this raises MetadataUnavailable, call `announce` later."""
        self._set_unfit("")
        await self.announce()

    def _set_unfit(self, why: str) -> None:
        self._record = replace(self._record, leaving=self._leaving or bool(why), unfit=why)
        (self.fit.clear if why else self.fit.set)()

    def successor(self, shard_id: int) -> LiveBroker | None:
        """Returns the broker to hand the shard off to, or None if there is no other broker or no session."""
        return None if self._session is None else self._view.successor(shard_id, self.broker_id)

    def preferred(self, shard_id: int) -> LiveBroker | None:
        """Returns the broker that should serve the shard, or None if that is this broker or there is no session."""
        if self._session is None:
            return None
        preferred = self._view.preferred(shard_id, self._as_seen(self._session))
        return None if preferred.owner == self._session else preferred

    async def close(self) -> None:
        """Ends the session."""
        if self._registration is not None:
            await self._registration.close()
        self._session = None

    @property
    def session(self) -> Owner | None:
        """The current session, or None while the broker has no session."""
        return self._session

    @property
    def me(self) -> LiveBroker | None:
        """This broker's identity as other brokers see it, or None while it has no session."""
        return None if self._session is None else self._as_seen(self._session)

    def require_session(self, *, also_leaving: bool = False) -> Owner:
        """Returns the current session.

        Raises RpcError(UNAVAILABLE) if there is no session. The client then tries another broker, which has more
        current metadata. Raises the same error if this broker is stopping, unless `also_leaving` is true.
        """
        if self._leaving and not also_leaving:
            raise unavailable(
                f"this broker is stopping: use another broker (broker=`{self.broker_id}`)",
                retry_after_ms=RETRY_AFTER_MS,
            )
        if self._session is None:
            raise unavailable(
                f"this broker lost its session in the metadata store: use another broker (broker=`{self.broker_id}`)",
                retry_after_ms=RETRY_AFTER_MS,
            )
        return self._session

    async def claim(self, shard_id: int, *, preferred_or_not: bool = False) -> ShardMetadata:
        """Claims a shard. With `preferred_or_not`, does so even if another broker is preferred for it.

        Raises RpcError(NOT_OWNER) with the address of the right broker, RpcError(UNAVAILABLE), ShardNotFound or
        MetadataUnavailable.
        """
        for attempt in range(CLAIM_ATTEMPTS):
            session = self.require_session()
            metadata = await ShardMetadata.load(self._store, self._keyspace, shard_id, rng=self._rng)
            # If the watches show that the owner is gone, the first attempt trusts them. The claim transaction verifies
            # that the owner's session has expired.
            await self._check_claimable(metadata.record, preferred_or_not, ask_store=attempt > 0)
            try:
                await metadata.claim(session)
            except ClaimLost as lost:
                log.info("claim lost", shard=shard_id, owner=lost.owner)
                continue
            log.info("claimed", shard=shard_id, topic=metadata.record.topic, epoch=metadata.record.epoch)
            return metadata
        raise unavailable(
            f"the shard's owner keeps changing: try again (shard=`{shard_id}`)", retry_after_ms=RETRY_AFTER_MS
        )

    async def accept(self, shard_id: int, epoch: int) -> ShardMetadata:
        """Returns the metadata of a shard that was handed off to this broker's session in the given epoch.

        Raises ClaimLost if there was no such hand-off, ShardNotFound, RpcError(UNAVAILABLE) or MetadataUnavailable.
        """
        session = self.require_session()
        return await ShardMetadata.accept(self._store, self._keyspace, shard_id, session, epoch, rng=self._rng)

    def created(self, creation: ShardTxn, revision: int) -> ShardMetadata | None:
        """Returns the metadata of a shard that this broker created at `revision`, or None if that session has ended."""
        if self._session is None or self._session != creation.record.owner:
            return None
        return ShardMetadata.created(self._store, self._keyspace, creation, revision, rng=self._rng)

    async def claim_from(self, shard_id: int, source: Owner) -> ShardMetadata:
        """Claims a shard from an owner that should hand it off but is unresponsive.

        The ledgers are fenced in case the owner is still alive. If the shard has a different owner by now, this is an
        ordinary claim. Raises the same errors as `claim`.
        """
        session = self.require_session()
        metadata = await ShardMetadata.load(self._store, self._keyspace, shard_id, rng=self._rng)
        if metadata.record.owner != source:
            return await self.claim(shard_id)
        try:
            await metadata.claim(session, from_owner_alive=True)
        except ClaimLost:
            return await self.claim(shard_id)
        log.info(
            "claimed a shard from an unresponsive owner",
            shard=shard_id,
            owner=source.broker_id,
            epoch=metadata.record.epoch,
        )
        return metadata

    async def seize(self, shard_id: int) -> ShardMetadata:
        """Claims a shard from any owner, even a live one, and fences its ledgers.

        Raises RpcError(UNAVAILABLE), ShardNotFound or MetadataUnavailable.
        """
        session = self.require_session()
        metadata = await ShardMetadata.load(self._store, self._keyspace, shard_id, rng=self._rng)
        try:
            await metadata.claim(session, from_owner_alive=True)
        except ClaimLost as lost:
            raise unavailable(
                f"another broker claimed the shard meanwhile: try again (shard=`{shard_id}` cause=`{lost}`)",
                retry_after_ms=RETRY_AFTER_MS,
            ) from None
        return metadata

    async def transfer(self, shard_id: int, new_owner: Owner) -> None:
        """Makes another broker the owner of a shard that is not open here. Open ledgers are fenced, as in a claim.

        Raises RpcError(NOT_OWNER) if this session does not own the shard, RpcError(UNAVAILABLE), ClaimLost,
        ShardNotFound or MetadataUnavailable. The owner is then unchanged.
        """
        session = self.require_session(also_leaving=True)
        metadata = await ShardMetadata.load(self._store, self._keyspace, shard_id, rng=self._rng)
        if metadata.record.owner != session:
            raise not_owner(shard_id, self._view.address(shard_id))
        await metadata.claim(new_owner, from_owner_alive=True)

    async def read(self, shards: Iterable[int]) -> list[ShardSnapshot]:
        """Reads the given shards, and returns the ones that exist and can be claimed.

        A shard can be claimed if this session owns it, or if the watches show that its owner is gone. Raises
        RpcError(UNAVAILABLE) or MetadataUnavailable.
        """
        session = self.require_session()
        shards = list(shards)
        try:
            found = await read_shards(self._store, self._keyspace, shards)
        except DamagedRecord:
            found = [snapshot for shard_id in shards for snapshot in await self._read_one(shard_id)]
        return [s for s in found if s.record.owner == session or self._is_gone(s.record.owner)]

    async def _read_one(self, shard_id: int) -> list[ShardSnapshot]:
        """Reads one shard. Returns nothing if a record is damaged, so the shard is skipped and does not block
        others."""
        try:
            return await read_shards(self._store, self._keyspace, [shard_id])
        except DamagedRecord as damaged:
            log.error("a shard cannot be claimed", shard=shard_id, problem=str(damaged))
            return []

    async def claim_together(self, shards: Sequence[ShardSnapshot]) -> list[ShardMetadata]:
        """Claims as many of the shards as fit in one request, starting with the first.

        Claims nothing if any shard in the request cannot be claimed. Raises RpcError(UNAVAILABLE) or
        MetadataUnavailable.
        """
        session = self.require_session()
        claimed = await ShardMetadata.claim_together(self._store, self._keyspace, shards, session, rng=self._rng)
        log.info("claimed together", shards=len(claimed), first=shards[0].record.shard_id)
        return claimed

    def _is_gone(self, owner: Owner | None) -> bool:
        return owner is not None and self._view.living(owner) is None

    def ended(self) -> dict[int, Owner]:
        """Returns the shards whose owner is gone according to the watches, and for which this is the preferred
        broker.
        """
        return self._to_claim(self._view.orphaned())

    def mine(self) -> list[int]:
        """Returns the shards that the current session owns according to the records."""
        return list(self._view.owned_by(self._session))

    def to_open(self, shards: Iterable[int]) -> list[int]:
        """Returns the given shards that this session owns or should claim from an expired session."""
        owned = [(shard, owner) for shard in shards if (owner := self._view.recorded_owner(shard)) is not None]
        claimed = self._to_claim(owned)
        return [shard_id for shard_id, owner in owned if owner == self._session or shard_id in claimed]

    def owned_by_others(self, shards: Iterable[int]) -> list[int]:
        """Returns the given shards that another broker owns, according to the watches.

        This broker can lose a shard even while its session is alive, if another broker finds it unresponsive during a
        hand-off. Without a session the result is empty. The broker then learns which shards it no longer owns when it
        gets a new session, or when bookies report that its ledgers are fenced.
        """
        if self._session is None:
            return []
        owners = {shard_id: self._view.recorded_owner(shard_id) for shard_id in shards}
        return [shard_id for shard_id, owner in owners.items() if owner and owner.broker_id != self.broker_id]

    def _to_claim(self, owned: Iterable[tuple[int, Owner]]) -> dict[int, Owner]:
        """Returns the given shards whose owner is gone and for which this broker is preferred."""
        session = self._session
        if session is None or self.unfit:
            return {}
        gone = {shard: owner for shard, owner in owned if owner != session and self._view.living(owner) is None}
        preferred = self._view.preferred_for(gone, self._as_seen(session))
        return {shard: gone[shard] for shard, broker in zip(gone, preferred, strict=True) if broker.owner == session}

    async def _check_claimable(self, record: ShardRecord, preferred_or_not: bool, *, ask_store: bool = True) -> None:
        session = self.require_session()
        is_own = record.owner is not None and record.owner.broker_id == self.broker_id
        if record.owner == session or (is_own and not self.unfit):
            return
        if record.owner is not None and (ask_store or self._view.living(record.owner) is not None):
            found = await self._store.get(self._keyspace.broker(record.owner.broker_id))
            if found is not None and found.create_revision == record.owner.session:
                raise not_owner(record.shard_id, decode_broker(found.value).address)
        preferred = self._view.preferred(record.shard_id, self._as_seen(session))
        if preferred.owner.broker_id != self.broker_id and not preferred_or_not:
            raise not_owner(record.shard_id, preferred.address, "another broker should serve this shard")

    def _as_seen(self, session: Owner) -> LiveBroker:
        return LiveBroker(session, self._record.address, self._record.version, unfit=self.unfit)

    def _session_began(self, session: int) -> None:
        self._session = Owner(self.broker_id, session)
        self.latest_session = session
        if self._registration is not None:
            self._on_session(self._session)

    def _session_lost(self) -> None:
        self._session = None
        self._on_lost()
