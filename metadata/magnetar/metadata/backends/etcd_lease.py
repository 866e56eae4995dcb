"""etcd leases: tracks how long a lease is guaranteed to be alive, and renews it over a stream."""

import asyncio
from contextlib import closing, suppress

import structlog

from magnetar.etcd import etcd_pb2 as pb
from magnetar.metadata.backends.etcd_channel import (
    LEASE_KEEP_ALIVE,
    LEASE_REVOKE,
    Connection,
    EtcdChannel,
    EtcdStream,
    NoResponse,
)
from magnetar.metadata.backends.etcd_codec import BadResponse
from magnetar.metadata.store import LeaseExpired, MetadataError, MetadataUnavailable
from magnetar.runtime.timeouts import stepped_timeout

MARGIN = 0.1
"""The safety margin, as a fraction of the TTL.

A holder considers its lease lost this much earlier than the server does, because their clocks may run at different
speeds.
"""
MARGIN_S_MIN = 0.2
RENEWALS = 3
"""The number of renewals per TTL."""
RESPONSE_WAITS = 4
"""The TTL divided by this is the timeout for a renewal, after which the renewal is sent to the next endpoint."""

REVOKE_S = 1.5
"""The timeout for revoking a lease.

A stopping process does not wait longer than this, because the lease expires anyway.
"""

CLOCK_POLL_S = 1.0
"""How often the clock is read. Polling is needed because event loop timers stop while the system is suspended."""

log = structlog.get_logger("magnetar.metadata.etcd_lease")


class LeaseTerm:
    """The period during which a lease is guaranteed to be alive.

    The server counts the TTL from when it handles a renewal, which is after the renewal was sent. The holder counts
    from when it sent the last acknowledged renewal, and subtracts a margin. The holder's period therefore always ends
    before the server's. A lost lease stays lost.

    Pure: this class does no I/O.
    """

    def __init__(self, ttl_s: float, sent_at: float) -> None:
        self.ttl_s = ttl_s
        self.sent_at = sent_at
        self._gone = False

    @property
    def ends_at(self) -> float:
        return self.sent_at + self.ttl_s - max(self.ttl_s * MARGIN, MARGIN_S_MIN)

    def lost(self, now: float) -> bool:
        self._gone = self._gone or now >= self.ends_at
        return self._gone

    def end(self) -> None:
        self._gone = True

    def renewed(self, sent_at: float, ttl_s: float, now: float) -> None:
        """Records the response to the renewal sent at `sent_at`.

        `ttl_s` is the remaining TTL, or 0 if the lease does not exist.
        """
        if ttl_s <= 0:
            self._gone = True
        elif not self.lost(now) and sent_at + min(ttl_s, self.ttl_s) > self.sent_at + self.ttl_s:
            self.sent_at, self.ttl_s = sent_at, min(ttl_s, self.ttl_s)

    def pause_s(self, now: float) -> float:
        """Returns the time until the next renewal is due."""
        return max(0.0, self.sent_at + self.ttl_s / RENEWALS - now)

    @property
    def response_s(self) -> float:
        return self.ttl_s / RESPONSE_WAITS


class EtcdLease:
    """The etcd implementation of `store.Lease`."""

    def __init__(self, channel: EtcdChannel, lease_id: int, ttl_s: float, sent_at: float) -> None:
        self._channel = channel
        self._lease_id = lease_id
        self._ttl_s = ttl_s
        self._term = LeaseTerm(ttl_s, sent_at)
        self._lost = asyncio.Event()
        self._timer: asyncio.TimerHandle | None = None
        self._watch_clock()
        self._keeper = asyncio.create_task(self._run(), name=f"metadata-lease {lease_id:x}")

    @property
    def lease_id(self) -> int:
        return self._lease_id

    @property
    def ttl_s(self) -> float:
        return self._ttl_s

    @property
    def lost(self) -> bool:
        return self._term.lost(self._channel.clock())

    async def wait_lost(self) -> None:
        await self._lost.wait()

    async def revoke(self) -> None:
        """Revokes the lease. Raises MetadataUnavailable if the lease may remain alive until it expires."""
        await self.end()
        if self._channel.closed:
            return
        request = pb.LeaseRevokeRequest(id=self._lease_id)
        try:
            with suppress(LeaseExpired):
                async with asyncio.timeout(REVOKE_S):
                    await self._channel.ask(LEASE_REVOKE, request, repeatable=True)
        except TimeoutError:
            raise MetadataUnavailable(
                "the metadata store did not revoke a lease in time: the lease will expire by itself"
            ) from None

    async def end(self) -> None:
        """Marks the lease as lost, and stops renewing it."""
        self._term.end()
        self._watch_clock()
        self._keeper.cancel()
        await asyncio.gather(self._keeper, return_exceptions=True)

    def _watch_clock(self) -> None:
        """Wakes the waiting tasks if the lease is lost, else checks again later."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        now = self._channel.clock()
        if self._term.lost(now):
            self._lost.set()
        else:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(min(self._term.ends_at - now, CLOCK_POLL_S), self._watch_clock)

    async def _run(self) -> None:
        try:
            while not self.lost:
                await self._keep_on_connection()
        except MetadataError:
            return  # The store was closed, which ends its leases.
        log.warning("a metadata lease was lost", lease=f"{self._lease_id:x}", ttl_s=self._ttl_s)

    async def _keep_on_connection(self) -> None:
        """Renews the lease until it is lost or the connection breaks."""
        connection = await self._channel.connected(None)
        reason = "a lease could not be renewed in time"
        stream: EtcdStream[pb.LeaseKeepAliveResponse] | None = None
        try:
            stream = connection.stream(LEASE_KEEP_ALIVE)
            while not self.lost:
                await self._keep_alive(connection, stream)
        except TimeoutError:
            self._channel.disconnect(connection, reason, is_timeout=True)
        except (NoResponse, BadResponse) as error:
            # etcd checks the token for every renewal, so a stream ends when its token expires.
            if stream is None or not await stream.log_in_after(error, self._channel.attempt_s):
                self._channel.disconnect(connection, str(error))
        finally:
            if stream is not None:
                stream.close()

    async def _keep_alive(self, connection: Connection, stream: EtcdStream[pb.LeaseKeepAliveResponse]) -> None:
        await asyncio.sleep(self._term.pause_s(self._channel.clock()))
        timeout_s = min(self._term.response_s, self._channel.times.attempt_s) * self._channel.timeout_factor
        repeating = asyncio.create_task(self._repeat(connection), name=f"metadata-lease {self._lease_id:x} repeat")
        try:
            # An endpoint that serves other requests may only be busy, and a new connection would then take longer.
            async with stepped_timeout(timeout_s, lambda: None if self.lost else connection.served):
                await self._renew(stream)
        finally:
            repeating.cancel()

    async def _repeat(self, connection: Connection) -> None:
        """Renews the lease on new streams while a renewal is late.

        A follower forwards each renewal to the leader. If the leader is frozen, that stream hangs for about seven
        seconds, although the follower serves other requests as soon as there is a new leader.
        """
        while True:
            await asyncio.sleep(self._term.response_s)
            if self.lost:
                return
            with suppress(TimeoutError, NoResponse, BadResponse), closing(connection.stream(LEASE_KEEP_ALIVE)) as other:
                async with stepped_timeout(self._term.response_s):
                    await self._renew(other)

    async def _renew(self, stream: EtcdStream[pb.LeaseKeepAliveResponse]) -> None:
        sent_at = self._channel.clock()
        await stream.send(pb.LeaseKeepAliveRequest(id=self._lease_id))
        response = await stream.receive()
        if response.id != self._lease_id:
            raise BadResponse(
                f"the server's response is for another lease: lease=`{response.id:x}` expected=`{self._lease_id:x}`"
            )
        self._term.renewed(sent_at, response.ttl, self._channel.clock())
        self._watch_clock()
