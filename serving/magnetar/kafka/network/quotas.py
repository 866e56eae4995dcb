"""Applies the limits of namespaces and principals to Kafka connections.

A connection counts towards the limits from its first Produce or Fetch request that reaches a shard, so admin clients
and connections to group coordinators are not limited. A throttled client is told the delay in `throttle_time_ms`. Not
all clients obey it, so the broker also stops reading the connection for that time.
"""

import asyncio
import math

from magnetar.kafka.network.pipelined_requests import PipelinedRequests, is_librdkafka
from magnetar.kafka.protocol.apis import ApiKey, Handler, KafkaConnection, KafkaRequest, Response
from magnetar.node.rpc import RpcError
from magnetar.shard.limits.accounts import DEBT_S_MAX, UNLIMITED, Accounts, Throttle
from magnetar.shard.limits.pacer import Reservations
from magnetar.shard.limits.rates import Charge

WAITS_FROM_VERSION: dict[int, int] = {ApiKey.PRODUCE: 6, ApiKey.FETCH: 8}
"""The first version of each API in which a throttled client expects an immediate response and then waits by itself."""
THROTTLE_S_MAX = 11.0
"""The longest delay for one Produce request. Five requests in flight then stay within librdkafka's timeout of 60 s."""
RECONNECT_S = 2.0
"""The time within which a client is expected to reconnect after the broker has closed its throttled connection.

It counts from the end of the last delay.
"""
HANDSHAKE_DELAY_S = 0.25


class ClientQuotas:
    """The throttles of a broker's Kafka connections."""

    def __init__(self, accounts: Accounts) -> None:
        self._accounts = accounts
        self._admitted: dict[KafkaConnection, Reservations] = {}
        self._principals: dict[KafkaConnection, str] = {}
        self._throttled: dict[KafkaConnection, PipelinedRequests] = {}
        self._reconnecting: dict[str, float] = {}
        """The time until which a client is expected to reconnect, by its host."""

    def admit(self, connection: KafkaConnection, topic: str) -> Reservations | None:
        """Counts the connection towards the limits, and returns the object that tracks its use of the delivery rate.

        At a connection limit, this closes the connection and returns None. Kafka's protocol has no error for that case.
        """
        principal = self._principals.get(connection)
        if principal != connection.caller.principal:
            if principal is None:
                connection.on_end(lambda: self._release(connection))
            # An anonymous client may have authenticated, so stop counting it under its former principal.
            self._release(connection)
            try:
                self._admitted[connection] = Reservations(self._accounts.connect(connection.caller, topic))
            except RpcError as refused:
                connection.disconnect(refused.message)
                return None
            self._principals[connection] = connection.caller.principal
        return self._admitted[connection]

    def throttle_of(self, connection: KafkaConnection) -> Throttle:
        admitted = self._admitted.get(connection)
        return UNLIMITED if admitted is None else admitted.throttle

    def limits_publishing(self, connection: KafkaConnection) -> bool:
        admitted = self._admitted.get(connection)
        return admitted is not None and bool(admitted.throttle.publish)

    def published(self, request: KafkaRequest, messages: int, size_bytes: int) -> int:
        """Charges for a Produce request, throttles its connection, and returns `throttle_time_ms`.

        The delay is at most half of the request's timeout, because the client may already have sent its next request,
        whose timeout runs during the delay. A connection's first delay also holds the response back. Delaying only the
        next request would not slow down a program that opens a new connection for each batch.
        """
        now_s = asyncio.get_running_loop().time()
        charge = Charge(self._admitted[request.connection].throttle.publish, messages, size_bytes, now_s, DEBT_S_MAX)
        timeout_s = max(request.body["timeout_ms"] / 1000, 2.0)
        delay_s = min(charge.wait_s(now_s), timeout_s / 2, THROTTLE_S_MAX)
        if not delay_s:
            return 0
        connection = request.connection
        if connection not in self._throttled:
            self._throttled[connection] = PipelinedRequests(now_s)
            connection.flow.throttle(delay_s, delays_responses=True)
        resends = request.body["acks"] != 0 and is_librdkafka(connection.software)
        if resends and self._throttled[connection].may_time_out(size_bytes, delay_s, now_s):
            connection.flow.throttle(delay_s, delays_responses=True)
            self._expect_reconnect(connection.host, now_s + delay_s + RECONNECT_S)
            connection.flow.finish("the throttled client has to resend its waiting requests before they time out")
        return throttle(request, delay_s)

    def delaying_reconnects(self, api_versions: Handler) -> Handler:
        """Wraps the ApiVersions handler to delay its response to a client whose throttled connection was just closed.

        librdkafka reconnects immediately, but abandons the new connection milliseconds later if it decides to bootstrap
        again. A batch that it had already sent on the abandoned connection would be sent again and stored twice. The
        client sends no batches before it has the ApiVersions response, so the delay prevents this duplication.
        """

        async def handle(request: KafkaRequest) -> Response | asyncio.Future[Response]:
            if asyncio.get_running_loop().time() < self._reconnecting.get(request.connection.host, -math.inf):
                await asyncio.sleep(HANDSHAKE_DELAY_S)
            return await api_versions(request)

        return handle

    def _expect_reconnect(self, host: str, until_s: float) -> None:
        now_s = asyncio.get_running_loop().time()
        self._reconnecting = {other: end_s for other, end_s in self._reconnecting.items() if end_s > now_s}
        self._reconnecting[host] = max(until_s, self._reconnecting.get(host, until_s))

    def _release(self, connection: KafkaConnection) -> None:
        self._throttled.pop(connection, None)
        self._principals.pop(connection, None)
        if (admitted := self._admitted.pop(connection, None)) is not None:
            admitted.cancel(asyncio.get_running_loop().time())
            self._accounts.disconnect(admitted.throttle)


def throttle(request: KafkaRequest, delay_s: float) -> int:
    """Stops reading the request's connection for this time, and returns `throttle_time_ms`."""
    request.connection.flow.throttle(delay_s, delays_responses=request.version < WAITS_FROM_VERSION[request.key])
    return math.ceil(delay_s * 1000)
