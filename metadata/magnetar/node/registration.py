"""Registers a server under a leased key in the metadata store. The lifetime of that key is called a *session*.

The create revision of the key identifies the session, so a transaction can check whether the session still exists. When
the lease is lost, the server is notified and registers again, either with a new session or, if the key still exists,
with the old session. The key can still exist for two reasons: a holder considers its lease lost before the store
expires it, and a store that recovers from an outage resets leases to their full TTL. If the key still exists, no other
process has seen the session end, so it is safe to resume the session.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress

import structlog

from magnetar.metadata.store import (
    Lease,
    LeaseExpired,
    MetadataError,
    MetadataStore,
    MetadataUnavailable,
    Put,
    absent,
    unchanged,
)
from magnetar.runtime.supervisor import Supervisor

RETRY_S = 0.5
"""Pause between two attempts to register again."""
POLLS_PER_LEASE = 10
EXPIRY_S = 2.0
"""How long a store may take to remove an expired lease.

etcd checks twice a second, and adds the duration of an election when it starts.
"""

log = structlog.get_logger("magnetar.registration")


class IdInUse(Exception):
    """Another running process is registered under this id."""


class Registration:
    """Registers `key` with a value under a lease of `lease_s` seconds, and keeps it registered.

    `on_session` is called when a session begins or resumes. `on_lost` is called when a session is lost for any reason
    other than `close`.
    """

    def __init__(
        self,
        store: MetadataStore,
        key: str,
        value: bytes,
        lease_s: float,
        *,
        on_session: Callable[[int], None] = lambda session: None,
        on_lost: Callable[[], None] = lambda: None,
    ) -> None:
        self.key = key
        self.session: int | None = None
        self._store = store
        self._value = value
        self._lease_s = lease_s
        self._lease: Lease | None = None
        self._on_session = on_session
        self._on_lost = on_lost
        self._keeper: asyncio.Task[None] | None = None
        self._lost_session: int | None = None
        self._writing = asyncio.Lock()

    async def register(self) -> int:
        """Registers the key and returns the session. If the id is already registered, waits for that session to expire.

        Raises:
            IdInUse: The existing session did not expire.
            MetadataUnavailable: The store did not respond.
        """
        begin = asyncio.get_running_loop().time()
        waiting = False
        while (session := await self._try_register()) is None:
            if not waiting:
                waiting = True
                log.warning(
                    "the id is still registered, possibly by a killed process: waiting for that session to expire",
                    key=self.key,
                    wait_s=round(self._wait_s(), 1),
                )
            if asyncio.get_running_loop().time() >= begin + self._wait_s():
                raise IdInUse(f"the id is in use by a running process: stop it or choose another id (key=`{self.key}`)")
            await asyncio.sleep(self._lease_s / POLLS_PER_LEASE)
        self._begin(session)
        self._keeper = Supervisor(log).keep_running(self._keep, "stay registered", key=self.key)
        return session

    async def update(self, value: bytes) -> None:
        """Changes the registered value. If there is no session, the value is used for the next session.

        Raises MetadataUnavailable when the outcome is unknown.
        """
        self._value = value
        async with self._writing:
            if self.session is not None and self._lease is not None:
                with suppress(LeaseExpired):
                    await self._write(self.session, self._lease)

    def register_again(self, value: bytes) -> None:
        """Treats the session as lost, because its key was deleted although the lease is alive."""
        assert self._keeper is not None
        self._value = value
        self._keeper.cancel()
        self._lose()
        self._keeper = Supervisor(log).keep_running(self._keep, "stay registered", key=self.key)

    async def close(self) -> None:
        """Ends the session. The key is deleted immediately if the store responds, otherwise when its lease expires."""
        if self._keeper is not None:
            self._keeper.cancel()
            with suppress(asyncio.CancelledError):
                await self._keeper
        self.session = None
        if self._lease is not None:
            with suppress(MetadataUnavailable):
                await self._lease.revoke()

    def _wait_s(self) -> float:
        """Returns how long to wait for a previous session to expire.

        The previous process may have been granted a longer lease than it requested, and the store takes time to remove
        an expired lease.
        """
        granted_s = self._lease_s if self._lease is None else max(self._lease_s, self._lease.ttl_s)
        return granted_s + granted_s / POLLS_PER_LEASE + EXPIRY_S

    async def _write(self, session: int, lease: Lease) -> bool:
        """Writes the latest value under the lease. Returns False if the session has ended.

        The write compares the key's mod_revision, so that a delayed earlier write cannot restore an older lease.
        """
        while (found := await self._store.get(self.key)) is not None and found.create_revision == session:
            put = Put(self.key, self._value, lease.lease_id)
            if (await self._store.txn([unchanged(self.key, found.mod_revision)], [put])).succeeded:
                return True
        return False

    async def _try_register(self) -> int | None:
        """Tries once to register and returns the session, or None.

        The caller must record the session before its next `await`. Otherwise a waiting `update` could run first, find
        no session, and skip its write.
        """
        async with self._writing:
            return await self._register_once()

    async def _register_once(self) -> int | None:
        if self._lease is None or self._lease.lost:
            self._lease = await self._store.grant_lease(self._lease_s)
        try:
            if self._lost_session is not None and await self._write(self._lost_session, self._lease):
                return self._lost_session
            put = Put(self.key, self._value, self._lease.lease_id)
            result = await self._store.txn([absent(self.key)], [put])
            if result.succeeded:
                return result.revision
        except LeaseExpired:
            self._lease = None
            return None
        except MetadataUnavailable:
            pass  # The put may have been applied, so check the stored key.
        current = await self._store.get(self.key)
        if current is not None and self._lease is not None and current.lease_id == self._lease.lease_id:
            return current.create_revision
        return None

    def _begin(self, session: int) -> None:
        self.session = session
        log.info("registered", key=self.key, session=session)
        self._on_session(session)

    def _lose(self) -> None:
        log.warning("session lost", key=self.key, session=self.session)
        self._lost_session, self.session = self.session, None
        self._on_lost()

    async def _keep(self) -> None:
        while True:
            if self.session is not None:  # Otherwise this task was restarted after the loss.
                assert self._lease is not None
                await self._lease.wait_lost()
                self._lose()
            session = await self._register_again()
            # Use the same log level as for the lost session, so that a log that shows the loss also shows the recovery.
            log.warning("registered again", key=self.key, session=session)
            self._begin(session)

    async def _register_again(self) -> int:
        while True:
            # Also retry after a rejection: an operator who changed etcd's users by mistake will correct that.
            with suppress(MetadataError):
                session = await self._try_register()
                if session is not None:
                    return session
            await asyncio.sleep(RETRY_S)
